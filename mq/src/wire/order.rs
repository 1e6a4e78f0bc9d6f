//! FetchOrder, an API that only Triune has. It tells a consumer in which order to read the records that it fetches.

use super::codec::messages;
use super::error_code::ErrorCode;

messages! {
    pub struct FetchOrderRequest {
        partitions: Vec<FetchOrderPartition>,
    }

    pub struct FetchOrderPartition {
        topic: String,
        partition: i32,
        /// The first offset that the consumer has not read.
        offset: i64,
    }

    pub struct FetchOrderResponse {
        error_code: ErrorCode,
        error_message: Option<String>,
        runs: Vec<FetchOrderRun>,
    }

    pub struct FetchOrderRun {
        /// An index into the request's list, zero-based.
        index: i32,
        /// The consumer reads that partition up to here before it turns to the next run.
        end_offset: i64,
    }
}
