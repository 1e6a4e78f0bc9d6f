//! Waits until the other groups have applied their steps of a transaction across stores.

use std::time::Duration;

use tokio::time::timeout;
use triune_member::Bridge;
use triune_member::api::{Call, Refusal};
use triune_member::store::Engine;
use triune_transport::GroupId;

use super::{MqStore, Query, QueueReply};
use crate::{Decided, Published};

/// Waits until every client can read the records and offsets of a committed transaction. Returns one result for each
/// record, in the order of the steps. If all steps were in group 0, it returns at once.
///
/// # Errors
/// [`Refusal::TimedOut`] if a group has not applied its steps within 8 s, and [`Refusal::Unknown`] if this member
/// cannot tell. The transaction is committed all the same, and its steps will arrive. Do not repeat it.
///
/// # Cancel safety
/// Dropping the future ends only the wait.
pub async fn delivered(bridge: &Bridge, mut decided: Decided) -> Result<Vec<Published>, Refusal> {
    while let Some((shard, position)) = decided.awaited() {
        // The local replica is enough: it applies only what is committed.
        let call = Call::read::<MqStore>(Query::Arrival(position), false).in_group(GroupId(shard));
        let reply = timeout(Duration::from_nanos(MqStore::WAIT_MAX.0), bridge.ask(call)).await;
        // The read's own refusal could suggest that nothing has changed.
        match reply.or(Err(Refusal::TimedOut))?.ok().and_then(|reply| reply.answer()) {
            Some(QueueReply::Arrival(offsets)) => decided.arrived(&offsets),
            _ => return Err(Refusal::Unknown),
        }
    }
    Ok(decided.records)
}
