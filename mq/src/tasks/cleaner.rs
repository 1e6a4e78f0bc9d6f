//! Runs the queue's retention and compaction in the groups that this member leads: reads on a blocking thread, and
//! logs each step.

use std::sync::Arc;
use std::time::Duration;

use triune_member::Bridge;
use triune_member::api::Call;
use triune_transport::GroupId;

use crate::Cleaner;
use crate::store::{MqStore, Op, Query, QueueReply};

/// Visits all topics, pauses for `interval`, and repeats until it is dropped.
pub(super) async fn run(bridge: Arc<Bridge>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let led = bridge.topology().borrow().led();
        for group in led {
            visit_topics(&bridge, group).await;
        }
    }
}

async fn visit_topics(bridge: &Bridge, group: GroupId) {
    let mut next_topic = Some(String::new());
    while let (Some(first_topic), Some(time)) = (next_topic, bridge.clock.known()) {
        let query = Call::read::<MqStore>(Query::Cleaner { first_topic, time }, false);
        let Some(QueueReply::Cleaner(cleaner)) = call_if_leader(bridge, group, query).await else { break };
        next_topic = cleaner.next_topic().map(str::to_owned);
        clean(bridge, group, cleaner).await;
    }
}

async fn clean(bridge: &Bridge, group: GroupId, mut cleaner: Box<Cleaner>) {
    while !cleaner.is_done() {
        let step = tokio::task::spawn_blocking(move || (cleaner.step(), cleaner));
        let Ok((Some(cleanups), rest)) = step.await else { return };
        if !cleanups.is_empty() {
            let Some(QueueReply::Cleaned(true)) = call_if_leader(bridge, group, Call::write(Op::Clean(cleanups))).await
            else {
                return tracing::debug!("a cleanup of the queue was not confirmed; the next round starts over");
            };
        }
        cleaner = rest;
    }
}

pub(super) async fn call_if_leader(bridge: &Bridge, group: GroupId, call: Call) -> Option<QueueReply> {
    let node = bridge.topology().borrow().node;
    if bridge.topology().borrow().leader_of(group) != Some(node) {
        return None;
    }
    let result = bridge.ask(call.in_group(group)).await;
    result.inspect_err(|reason| tracing::warn!(%reason, "cannot clean the queue; it will be retried")).ok()?.answer()
}
