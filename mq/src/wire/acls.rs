//! Messages about access control lists.

use super::codec::broker_messages;
use super::error_code::ErrorCode;

broker_messages! {
    struct CreateAclsRequest {
        creations: Vec<AclBinding>,
    }

    struct AclBinding {
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }

    struct CreateAclsResponse {
        throttle_time_ms: i32,
        results: Vec<AclResult>,
    }

    struct AclResult {
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}

broker_messages! {
    /// Also the request of DescribeAcls. The default matches everything.
    struct AclFilter {
        resource_type: i8 = 1,
        resource_name: Option<String>,
        pattern_type: i8 = 1,
        principal: Option<String>,
        host: Option<String>,
        operation: i8 = 1,
        permission_type: i8 = 1,
    }

    struct DescribeAclsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        resources: Vec<DescribeAclsResource>,
    }

    struct DescribeAclsResource {
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        acls: Vec<AclDescription>,
    }

    struct AclDescription {
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }
}

broker_messages! {
    struct DeleteAclsRequest {
        filters: Vec<AclFilter>,
    }

    struct DeleteAclsResponse {
        throttle_time_ms: i32,
        filter_results: Vec<DeleteAclsFilterResult>,
    }

    struct DeleteAclsFilterResult {
        error_code: ErrorCode,
        error_message: Option<String>,
        matching_acls: Vec<DeletedAcl>,
    }

    struct DeletedAcl {
        error_code: ErrorCode,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }
}
