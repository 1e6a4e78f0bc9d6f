//! Logged operations on share groups (KIP-932). They are applied, and the rows must give the same state.

use std::sync::Arc;

use triune_mq::internal::share::{
    Ack, Acknowledge, AcknowledgeType, Acquire, Acquisition, Configure, GroupSettings, Heartbeat, LockHolder,
    OffsetRange, Op, PartitionAcks, Reset, Rules, Start,
};
use triune_mq::internal::{Append, NewTopic, Setting, Settings};
use triune_mq::testing::Queue;
use triune_mq::wire::ShareGroupHeartbeatRequest;
use triune_mq::{Batch, RawRecord};
use triune_storage::{MemStore, OrderedStore as _, StoreBatch};

use super::cap::Cap;
use super::{join, split};

/// The input is a list of operations.
pub(super) fn operations(input: &[u8]) -> bool {
    let store = Arc::new(MemStore::new());
    let mut rows = StoreBatch::default();
    let (mut queue, _) = queue(store.clone());
    for (bytes, now_ms) in split(input).into_iter().zip(1..) {
        let Ok(op) = Cap::REPEATED.check(bytes.len(), || Op::from_bytes(bytes)) else { return false };
        queue.apply_share(&op, now_ms);
    }
    queue.take_rows(&mut rows);
    store.commit(rows).unwrap();
    assert_eq!(Queue::load(store).unwrap().digest(), queue.digest());
    true
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let partition = (queue(Arc::new(MemStore::new())).1, 0);
    let id = || "g".to_owned();
    let rules = Rules { dead_letter_topic: "t".into(), copies_records: true, ..GroupSettings::default().rules() };
    let holder = LockHolder::new("m", 1);
    let subscribed_topic_names = Some(vec!["t".into()]);
    let request =
        ShareGroupHeartbeatRequest { group_id: id(), member_id: id(), subscribed_topic_names, ..Default::default() };
    let edits = [("share.auto.offset.reset".into(), Some("by_duration:P1DT2H3.5S".into()))].into();
    let acquisitions = vec![Acquisition { partition, ranges: vec![OffsetRange { offsets: 0..5, has_records: true }] }];
    let acks = vec![
        Ack { offsets: 1..2, ack_type: AcknowledgeType::Reject },
        Ack { offsets: 3..5, ack_type: AcknowledgeType::Release },
    ];
    let copies = [(1, Batch::build(&[RawRecord::default()], None).bytes().clone())].into();
    let acknowledgements = vec![PartitionAcks { partition, acks, copies }];
    let ops = [
        Op::Configure(Configure { group_id: id(), edits }),
        Op::Start(Start { group_id: id(), starts: [(partition, 0)].into() }),
        Op::Acquire(Acquire { group_id: id(), holder, rules: rules.clone(), acquisitions }),
        Op::Acknowledge(Acknowledge { group_id: id(), holder, rules, ends_session: false, acknowledgements }),
        Op::Reset(Reset { group_id: id(), starts: [(partition, 2)].into(), forgotten: vec![partition.0] }),
        Op::Delete(id()),
        Op::Heartbeat(Heartbeat { request, ..Heartbeat::default() }),
    ];
    vec![join(&ops.map(|op| op.to_bytes()))]
}

/// Returns a queue with five records in the topic `t`, and the topic's id.
fn queue(store: Arc<MemStore>) -> (Queue, u128) {
    let mut queue = Queue::load(store).unwrap();
    let settings = Settings::default().with(&[Setting::TakesDeadLetters.set("true").unwrap()]);
    let topic = queue.create_topic(&NewTopic { settings, ..NewTopic::new("t", 1) }, 0).unwrap();
    let batch = Batch::build(&vec![RawRecord::default(); 5], None);
    queue.append(&Append { topic: topic.name, partition: 0, batch }, 0).unwrap();
    (queue, u128::from_be_bytes(topic.id))
}
