//! Messages about client quotas (KIP-546). A value is kept as the bits of an `f64`.

use super::codec::broker_messages;
use super::error_code::ErrorCode;

broker_messages! {
    struct DescribeClientQuotasRequest {
        components: Vec<QuotaFilter>,
        strict: bool,
    }

    struct QuotaFilter {
        entity_type: String,
        match_type: i8,
        name: Option<String>,
    }

    struct DescribeClientQuotasResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        entries: Option<Vec<QuotaEntry>>,
    }

    struct QuotaEntry {
        entity: Vec<QuotaEntity>,
        values: Vec<QuotaValue>,
    }

    struct QuotaEntity {
        entity_type: String,
        /// Null means the default.
        entity_name: Option<String>,
    }

    struct QuotaValue {
        key: String,
        value_bits: u64,
    }
}

broker_messages! {
    struct AlterClientQuotasRequest {
        entries: Vec<QuotaAlteration>,
        validate_only: bool,
    }

    struct QuotaAlteration {
        entity: Vec<QuotaEntity>,
        ops: Vec<QuotaOp>,
    }

    struct QuotaOp {
        key: String,
        value_bits: u64,
        remove: bool,
    }

    struct AlterClientQuotasResponse {
        throttle_time_ms: i32,
        entries: Vec<AlteredQuota>,
    }

    struct AlteredQuota {
        error_code: ErrorCode,
        error_message: Option<String>,
        entity: Vec<QuotaEntity>,
    }
}
