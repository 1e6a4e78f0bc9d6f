//! Messages about client quotas (KIP-546). A value is held as the bits of an `f64`.

use super::codec::messages;
use super::error_code::ErrorCode;

messages! {
    pub struct DescribeClientQuotasRequest {
        components: Vec<QuotaFilter>,
        strict: bool,
    }
    pub struct QuotaFilter {
        entity_type: String,
        match_type: i8,
        name: Option<String>,
    }

    pub struct DescribeClientQuotasResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        entries: Option<Vec<QuotaEntry>>,
    }
    pub struct QuotaEntry {
        entity: Vec<QuotaEntity>,
        values: Vec<QuotaValue>,
    }
    pub struct QuotaEntity {
        entity_type: String,
        /// Null stands for the default.
        entity_name: Option<String>,
    }
    pub struct QuotaValue {
        key: String,
        value_bits: u64,
    }
}

messages! {
    pub struct AlterClientQuotasRequest {
        entries: Vec<QuotaAlteration>,
        validate_only: bool,
    }
    pub struct QuotaAlteration {
        entity: Vec<QuotaEntity>,
        ops: Vec<QuotaOp>,
    }
    pub struct QuotaOp {
        key: String,
        value_bits: u64,
        remove: bool,
    }

    pub struct AlterClientQuotasResponse {
        throttle_time_ms: i32,
        entries: Vec<AlteredQuota>,
    }
    pub struct AlteredQuota {
        error_code: ErrorCode,
        error_message: Option<String>,
        entity: Vec<QuotaEntity>,
    }
}
