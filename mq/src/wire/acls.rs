//! Messages about access control lists.

use super::codec::messages;
use super::error_code::ErrorCode;

messages! {
    pub struct CreateAclsRequest {
        creations: Vec<AclBinding>,
    }
    pub struct AclBinding {
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }

    pub struct CreateAclsResponse {
        throttle_time_ms: i32,
        results: Vec<AclResult>,
    }
    pub struct AclResult {
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}

messages! {
    /// Also the request of DescribeAcls. The default matches everything.
    pub struct AclFilter {
        resource_type: i8 = 1,
        resource_name: Option<String>,
        pattern_type: i8 = 1,
        principal: Option<String>,
        host: Option<String>,
        operation: i8 = 1,
        permission_type: i8 = 1,
    }

    pub struct DescribeAclsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        resources: Vec<DescribeAclsResource>,
    }
    pub struct DescribeAclsResource {
        resource_type: i8,
        resource_name: String,
        pattern_type: i8,
        acls: Vec<AclDescription>,
    }
    pub struct AclDescription {
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }
}

messages! {
    pub struct DeleteAclsRequest {
        filters: Vec<AclFilter>,
    }

    pub struct DeleteAclsResponse {
        throttle_time_ms: i32,
        filter_results: Vec<DeleteAclsFilterResult>,
    }
    pub struct DeleteAclsFilterResult {
        error_code: ErrorCode,
        error_message: Option<String>,
        matching_acls: Vec<DeletedAcl>,
    }
    pub struct DeletedAcl {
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
