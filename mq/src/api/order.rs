//! FetchOrder, a request that only Triune has: it returns the total order of the records in several partitions.
//!
//! The partitions must be in one group, whose log defines the order. The response is a list of offset ranges, each
//! within one partition. The client reads the records themselves with Fetch.

use tokio::sync::Semaphore;

use super::errors::{Kind, Rejection};
use super::permissions::{AclOperation, Permissions};
use super::{KafkaApi, LEADER_WAIT_MAX};
use crate::store::requests;
use crate::tasks::reads::blocking;
use crate::wire::{ErrorCode, FetchOrderPartition, FetchOrderRequest, FetchOrderResponse, FetchOrderRun};
use crate::{OrderQuery, OrderedRange};

impl KafkaApi {
    pub(super) async fn fetch_order(
        &self,
        permissions: &Permissions,
        request: FetchOrderRequest,
    ) -> FetchOrderResponse {
        let result = self.next_runs(permissions, request.partitions).await;
        let runs = result.iter().flatten();
        let runs = runs.map(|run| FetchOrderRun { index: run.query as i32, end_offset: run.offsets.end }).collect();
        let (error_code, error_message) = self.outcome(result);
        FetchOrderResponse { error_code, error_message, runs }
    }

    async fn next_runs(
        &self,
        permissions: &Permissions,
        wanted: Vec<FetchOrderPartition>,
    ) -> Result<Vec<OrderedRange>, Rejection> {
        if wanted.len() > PARTITIONS_MAX {
            let message = format!("a total order can be read from at most {PARTITIONS_MAX} partitions");
            return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
        }
        wanted.iter().try_for_each(|partition| permissions.topic(AclOperation::Read, &partition.topic))?;

        let queries =
            wanted.into_iter().map(|it| OrderQuery { topic: it.topic, partition: it.partition, offset: it.offset });
        let mut parts = self.split(queries.collect(), |query| (&query.topic, query.partition)).await;
        let Some(part) = parts.pop() else { return Ok(Vec::new()) };
        if !parts.is_empty() {
            return Err(Rejection::new(ErrorCode::INVALID_REQUEST, SEVERAL_GROUPS));
        }

        // The read is linearizable, because a replica that lags would report the consumer's offsets as out of range.
        let call = requests::total_order(part.items).linearizable();
        let reply = self.call_in(part.group, call, LEADER_WAIT_MAX).await;
        let plan = reply.map_err(|error| Rejection::rejected(&error, Kind::Read))??;
        // The response is a plan. Finishing it may read from the disk, so that runs on another thread.
        Ok(blocking(&READERS, || plan.finish()).await?)
    }
}

/// Limits the threads that finish plans.
static READERS: Semaphore = Semaphore::const_new(2);
const PARTITIONS_MAX: usize = crate::TOPIC_PARTITIONS_MAX as usize;
const SEVERAL_GROUPS: &str = "these partitions are in different groups, so they have no common order; create the \
    topics with the same triune.group";
