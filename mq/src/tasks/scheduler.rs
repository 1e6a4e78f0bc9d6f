//! Moves the due records of delay topics in the groups that this member leads: reads on a blocking thread, and logs
//! each step.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use triune_member::Bridge;
use triune_member::api::{Call, Refusal, Reply};
use triune_transport::GroupId;

use crate::store::{MqStore, Op, Query, QueueReply};
use crate::{DATA_GROUPS_MAX, GLOBAL_GROUPS_MAX, GroupLayout, Release, Scheduler};

/// Runs until it is dropped.
pub(super) async fn run(bridge: Arc<Bridge>) {
    let possible = GroupLayout { count: GLOBAL_GROUPS_MAX, data_count: DATA_GROUPS_MAX, ..GroupLayout::default() };
    join_all(possible.all().map(|group| follow_leadership(&bridge, GroupId(group)))).await;
}

async fn follow_leadership(bridge: &Bridge, group: GroupId) {
    let mut topology = bridge.topology();
    while topology.wait_for(|topology| topology.leader_of(group) == Some(topology.node)).await.is_ok() {
        tokio::select! {
            () = Box::pin(schedule(bridge, group)) => {}
            _ = topology.wait_for(|topology| topology.leader_of(group) != Some(topology.node)) => {}
        }
    }
}

async fn schedule(bridge: &Bridge, group: GroupId) {
    let mut scheduler = Scheduler::default();
    loop {
        let Some(time) = bridge.clock.known() else { return sleep(INTERVAL).await };
        let query = Query::Due { now_ms: time.day_ms() };
        let due = match bridge.ask(Call::read::<MqStore>(query, false).in_group(group)).await.map(Reply::answer) {
            Ok(Some(QueueReply::Due(due))) if due.has_delay_topics() => due,
            _ => return sleep(IDLE_INTERVAL).await,
        };
        if due.has_work() {
            let step = tokio::task::spawn_blocking(move || (scheduler.step(*due), scheduler));
            let Ok((releases, rest)) = step.await else { return sleep(IDLE_INTERVAL).await };
            scheduler = rest;
            log(bridge, group, releases).await;
            if scheduler.is_behind() {
                continue;
            }
        }
        sleep(INTERVAL).await;
    }
}

/// Repeating a release is safe, and cheaper than reading its partition again.
async fn log(bridge: &Bridge, group: GroupId, releases: Vec<Release>) {
    let mut has_warned = false;
    while !releases.is_empty()
        && let Err(reason) = bridge.ask(Call::write(Op::Release(releases.clone())).in_group(group)).await
    {
        if reason != Refusal::Busy && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(group = group.0, %reason, "cannot move delayed records; it will be retried");
        }
        sleep(IDLE_INTERVAL).await;
    }
}

/// A record is at most this late, plus one write to the log.
const INTERVAL: Duration = Duration::from_millis(50);
/// Without delay topics, and after a failure.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
