//! The rules of the classic protocol, one per test. `seeded.rs` combines them under faults.

mod consumer;
mod migration;
mod seeded;

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_transport::Nanos;

use super::*;
use crate::wire::*;

/// One replica that leads, with a log that commits immediately.
struct Broker {
    session_ms: i32,
    now: Nanos,
    index: u128,
    /// The topic `t`.
    topic: Topic,
    disk: BTreeMap<Bytes, Bytes>,
    coordinator: Coordinator,
    timers: Timers,
}

impl Broker {
    fn new() -> Self {
        let coordinator = Coordinator::default();
        Self {
            now: Nanos::ZERO,
            index: 0,
            session_ms: 45_000,
            topic: Topic { id: 1, partitions: 8 },
            disk: BTreeMap::new(),
            timers: Timers::new(Nanos::ZERO, &coordinator),
            coordinator,
        }
    }

    /// Returns a broker whose group is stable in generation 1, and the id of its only member.
    fn with_member(join: Join) -> (Self, String) {
        let mut broker = Self::new();
        let id = joined(broker.apply(Op::Join(join))).member_id;
        broker.apply(sync(&id, 1, &[(&id, 7)]));
        (broker, id)
    }

    fn apply(&mut self, op: Op) -> ConsumerGroupReply {
        self.index += 1;
        let op = Op::from_bytes(op.to_bytes()).unwrap();
        let topic = &|name: &str| (name == "t").then_some(self.topic);
        let entry = Entry { stamp_ms: self.now.as_millis(), unique: self.index, topic };
        let reply = self.coordinator.apply(entry, &op);
        self.timers.applied(self.now, &self.coordinator, &op);
        reply
    }

    /// Continues with a copy made from the rows, after an election of this length.
    fn fail_over(&mut self, ms: u64) {
        for (key, value) in self.coordinator.take_rows() {
            match value {
                Some(value) => self.disk.insert(key, value),
                None => self.disk.remove(&key),
            };
        }
        let mut loaded = Coordinator::default();
        self.disk.iter().for_each(|(key, value)| loaded.load_row(key, value).unwrap());
        assert_eq!(loaded, self.coordinator, "the rows differ from the state");
        self.now = self.now.after(Nanos::from_millis(ms));
        (self.timers, self.coordinator) = (Timers::new(self.now, &loaded), loaded);
    }

    fn heartbeat(&mut self, id: &str, generation_id: i32) -> ErrorCode {
        let request =
            HeartbeatRequest { group_id: "g".into(), generation_id, member_id: id.into(), group_instance_id: None };
        self.timers.heartbeat(self.now, &self.coordinator, &request)
    }

    fn proposals_after(&mut self, ms: u64) -> Vec<Op> {
        self.now = self.now.after(Nanos::from_millis(ms));
        let mut ops = Vec::new();
        self.timers.tick(self.now, &self.coordinator, |_| self.session_ms, |op| ops.push(op));
        ops
    }

    fn pass(&mut self, ms: u64) {
        self.proposals_after(ms).into_iter().for_each(|op| drop(self.apply(op)));
    }

    fn resume(&self, reply: ConsumerGroupReply) -> ConsumerGroupReply {
        let ConsumerGroupReply::Wait(wait) = reply else { panic!("{reply:?} does not wait") };
        self.coordinator.read(Query::Wait(wait))
    }

    fn commit(&mut self, id: &str, generation_id: i32, partition_index: i32, committed_offset: i64) -> ErrorCode {
        let partitions = vec![OffsetCommitRequestPartition { partition_index, committed_offset, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "t".into(), partitions }];
        let (group_id, member_id) = ("g".into(), id.into());
        let request = OffsetCommitRequest { group_id, generation_id, member_id, topics, ..Default::default() };
        match self.apply(Op::Commit(request)) {
            ConsumerGroupReply::Committed(topics) => topics[0].partitions[0].error_code,
            ConsumerGroupReply::Code(code) => code,
            other => panic!("{other:?}"),
        }
    }

    /// Lists the position, the partition and the offset of each commit.
    fn commits(&self, from: CommitsFrom) -> Vec<(i64, i32, Option<i64>)> {
        let reply = self.coordinator.read(Query::Commits { from, bytes_max: usize::MAX });
        let ConsumerGroupReply::Commits(page) = reply else { panic!("{reply:?}") };
        page.commits.into_iter().map(|it| (it.position, it.key.partition, it.value.map(|value| value.0))).collect()
    }

    fn offset(&self, partition: i32) -> i64 {
        let topics =
            Some(vec![OffsetFetchRequestTopic { topic_id: 0, name: "t".into(), partition_indexes: vec![partition] }]);
        let query = Query::Offsets(OffsetFetchRequest {
            groups: Vec::new(),
            group_id: "g".into(),
            topics,
            require_stable: false,
        });
        let ConsumerGroupReply::Offsets(topics) = self.coordinator.read(query) else { panic!("no offsets") };
        topics[0].partitions[0].committed_offset
    }

    fn stage(&self) -> (i32, Phase) {
        self.coordinator.groups["g"].stage()
    }
}

const SESSION_MS: u64 = 6_000;
const REBALANCE_MS: u64 = 20_000;

fn offering(id: &str, protocols: &[&str]) -> Join {
    let offer = |name: &&str| JoinGroupRequestProtocol { name: (*name).into(), metadata: "topics".into() };
    let request = JoinGroupRequest {
        group_id: "g".into(),
        session_timeout_ms: SESSION_MS as i32,
        rebalance_timeout_ms: REBALANCE_MS as i32,
        member_id: id.into(),
        protocol_type: "consumer".into(),
        protocols: protocols.iter().map(offer).collect(),
        ..Default::default()
    };
    Join { request, initial_delay_ms: 0, can_skip_assignment: true, ..Default::default() }
}

fn join(id: &str) -> Join {
    offering(id, &["range"])
}

fn as_instance(mut join: Join) -> Join {
    join.request.group_instance_id = Some("host-1".into());
    join
}

/// An assignment is a bit mask of eight partitions.
fn sync(id: &str, generation_id: i32, shares: &[(&str, u8)]) -> Op {
    let share =
        |&(id, mask): &(&str, u8)| SyncGroupRequestAssignment { member_id: id.into(), assignment: vec![mask].into() };
    let (group_id, member_id, assignments) = ("g".into(), id.into(), shares.iter().map(share).collect());
    Op::Sync(SyncGroupRequest { group_id, generation_id, member_id, assignments, ..Default::default() })
}

fn leave(id: &str) -> Op {
    let members = vec![MemberIdentity { member_id: id.into(), ..Default::default() }];
    Op::Leave(LeaveGroupRequest { group_id: "g".into(), members, ..Default::default() })
}

#[track_caller]
fn joined(reply: ConsumerGroupReply) -> JoinGroupResponse {
    let ConsumerGroupReply::Joined(response) = reply else { panic!("{reply:?} is not a JoinGroup response") };
    response
}

#[test]
fn a_rewind_removes_the_members_and_keeps_the_offsets() {
    let (mut broker, id) = Broker::with_member(join(""));
    assert_eq!(broker.commit(&id, 1, 0, 5), ErrorCode::NONE);
    broker.coordinator.rewind(&|position| position + 1_000, 0);
    broker.fail_over(0);
    assert_eq!([broker.heartbeat(&id, 1), broker.commit(&id, 1, 0, 9)], [ErrorCode::UNKNOWN_MEMBER_ID; 2]);
    assert_eq!((broker.offset(0), broker.commit("", -1, 1, 6)), (5, ErrorCode::NONE));
    assert_eq!(broker.commits(CommitsFrom::Position(7)).last(), Some(&(1_002, 1, Some(6))));
}

#[test]
fn a_member_that_never_uses_its_id_causes_no_rebalance() {
    let (mut broker, first) = Broker::with_member(join(""));
    let pending = joined(broker.apply(Op::Join(Join { two_steps: true, ..join("") })));
    assert_eq!(pending.error_code, ErrorCode::MEMBER_ID_REQUIRED);
    for _ in 0..3 {
        broker.pass(SESSION_MS / 2);
        assert_eq!(broker.heartbeat(&first, 1), ErrorCode::NONE);
    }
    assert_eq!(
        broker.apply(Op::Join(join(&pending.member_id))),
        ConsumerGroupReply::Code(ErrorCode::UNKNOWN_MEMBER_ID)
    );
}

#[test]
fn a_new_leader_restarts_sessions_in_full() {
    let (mut broker, _) = Broker::with_member(join(""));
    broker.pass(SESSION_MS - 1);
    broker.timers = Timers::new(broker.now, &broker.coordinator);
    broker.pass(SESSION_MS - 1);
    assert_eq!(broker.stage(), (1, Phase::Stable));
    broker.pass(1);
    assert_eq!((broker.stage(), broker.timers.next_tick()), ((2, Phase::Empty), None));
}

#[test]
fn a_rebalance_drops_a_member_that_only_heartbeats_and_keeps_one_that_waits() {
    let (mut broker, stuck) = Broker::with_member(join(""));
    let waiting = broker.apply(Op::Join(join("")));
    for _ in 0..10 {
        assert_eq!(broker.heartbeat(&stuck, 1), ErrorCode::REBALANCE_IN_PROGRESS);
        broker.pass(REBALANCE_MS / 10);
    }
    broker.pass(SESSION_MS - 1);
    let response = joined(broker.resume(waiting));
    assert_eq!((response.generation_id, response.members.len()), (2, 1));
    assert_eq!(broker.heartbeat(&stuck, 1), ErrorCode::UNKNOWN_MEMBER_ID);
}

#[test]
fn an_expiry_that_a_join_overtakes_has_no_effect() {
    let (mut broker, id) = Broker::with_member(join(""));
    let expire = broker.proposals_after(SESSION_MS).remove(0);
    broker.apply(Op::Join(join(&id)));
    broker.apply(expire);
    assert_eq!(broker.heartbeat(&id, 2), ErrorCode::NONE);
}

#[test]
fn the_majority_chooses_among_the_common_protocols() {
    let (mut broker, id) = Broker::with_member(offering("", &["a", "b"]));
    let rejected = broker.apply(Op::Join(offering("", &["c"])));
    assert_eq!(rejected, ConsumerGroupReply::Code(ErrorCode::INCONSISTENT_GROUP_PROTOCOL));
    broker.apply(Op::Join(offering("", &["c", "b", "a"])));
    broker.apply(Op::Join(offering("", &["c", "b", "a"])));
    assert_eq!(joined(broker.apply(Op::Join(offering(&id, &["a", "b"])))).protocol_name.unwrap(), "b");
}

#[test]
fn a_restarted_static_member_keeps_its_assignment_and_fences_its_predecessor() {
    let as_instance = |id| as_instance(join(id));
    let (mut broker, old) = Broker::with_member(as_instance(""));
    let new = joined(broker.apply(Op::Join(as_instance("")))).member_id;
    assert!(
        matches!(broker.apply(sync(&new, 1, &[])), ConsumerGroupReply::Synced(response) if response.assignment == [7][..])
    );
    assert_eq!(broker.apply(Op::Join(as_instance(&old))), ConsumerGroupReply::Code(ErrorCode::FENCED_INSTANCE_ID));
}

#[test]
fn a_restarted_static_leader_learns_that_it_leads_if_it_can_skip_the_assignment() {
    let (mut broker, old) = Broker::with_member(as_instance(join("")));
    let before_v9 = joined(broker.apply(Op::Join(Join { can_skip_assignment: false, ..as_instance(join("")) })));
    assert_eq!((before_v9.leader, before_v9.members.len(), before_v9.skip_assignment), (old, 0, false));
    let new = joined(broker.apply(Op::Join(as_instance(join("")))));
    assert_eq!((&new.leader, new.members.len(), new.skip_assignment), (&new.member_id, 1, true));
    assert_eq!(broker.stage(), (1, Phase::Stable));
    let asked = joined(broker.apply(Op::Join(as_instance(join(&new.member_id)))));
    assert_eq!((asked.generation_id, asked.skip_assignment), (2, false));
}

#[test]
fn a_static_member_that_misses_a_rebalance_stays_until_its_session_ends() {
    let mut first = as_instance(join(""));
    first.request.session_timeout_ms = REBALANCE_MS as i32 + 1_000;
    let (mut broker, absent) = Broker::with_member(first);
    let waiting = broker.apply(Op::Join(join("")));
    assert_eq!(broker.proposals_after(REBALANCE_MS - 1), []);
    broker.pass(1);
    let second = joined(broker.resume(waiting));
    assert_eq!((second.generation_id, second.members.len(), &second.leader), (2, 2, &second.member_id));
    broker.apply(sync(&second.member_id, 2, &[(&absent, 3)]));
    broker.pass(999);
    assert_eq!(broker.stage(), (2, Phase::Stable));
    broker.pass(1);
    assert_eq!(broker.heartbeat(&absent, 2), ErrorCode::UNKNOWN_MEMBER_ID);
    broker.fail_over(0);
}

#[test]
fn a_commit_can_ask_for_a_longer_retention() {
    let (mut broker, retention_ms) = (Broker::new(), 2 * coordinator::OFFSETS_RETENTION_MS);
    broker.commit("", -1, 0, 3);
    let retention_time_ms = retention_ms as i64;
    broker.apply(Op::Commit(OffsetCommitRequest { group_id: "g".into(), retention_time_ms, ..Default::default() }));
    for (ms, offset) in [(retention_ms - 1, 3), (1, -1)] {
        broker.fail_over(ms);
        broker.apply(Op::Delete("other".into()));
        assert_eq!(broker.offset(0), offset);
    }
}

#[test]
fn only_the_current_generation_commits() {
    let (mut broker, id) = Broker::with_member(join(""));
    assert_eq!(broker.commit("", -1, 0, 1), ErrorCode::UNKNOWN_MEMBER_ID);
    assert_eq!(broker.commit(&id, 1, 8, 2), ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    broker.apply(Op::Join(join("")));
    assert_eq!(broker.commit(&id, 1, 0, 3), ErrorCode::NONE);
    broker.apply(Op::Join(join(&id)));
    assert_eq!(broker.commit(&id, 1, 0, 4), ErrorCode::ILLEGAL_GENERATION);
    assert_eq!(broker.commit(&id, 2, 0, 5), ErrorCode::REBALANCE_IN_PROGRESS);
    assert_eq!(broker.offset(0), 3);
    broker.coordinator.topic_deleted("t");
    assert_eq!(broker.offset(0), -1);
}

#[test]
fn an_unused_group_leaves_only_a_tombstone_behind_after_the_retention() {
    let (mut broker, id) = Broker::with_member(join(""));
    broker.commit(&id, 1, 0, 3);
    assert_eq!(broker.apply(Op::Delete("g".into())), ConsumerGroupReply::Code(ErrorCode::NON_EMPTY_GROUP));
    broker.apply(leave(&id));
    for (ms, offset) in [(coordinator::OFFSETS_RETENTION_MS - 1, 3), (1, -1)] {
        broker.pass(ms);
        broker.apply(Op::Delete("other".into()));
        assert_eq!(broker.offset(0), offset);
    }
    broker.fail_over(0);
    assert_eq!((broker.disk.len(), broker.commits(CommitsFrom::Position(0))), (1, vec![(1, 0, None)]));
    assert!(broker.coordinator.groups.is_empty());
    assert_eq!(broker.coordinator.rows.offsets.total() + broker.coordinator.rows.members.total(), 0);
}

#[test]
fn the_commits_read_as_a_compacted_topic() {
    let mut broker = Broker::new();
    for (partition, offset) in [(0, 5), (1, 6), (0, 7), (0, 8)] {
        broker.commit("", -1, partition, offset);
        broker.fail_over(10);
    }
    assert_eq!(broker.commits(CommitsFrom::Position(0)), [(1, 1, Some(6)), (3, 0, Some(8))]);
    for from in [CommitsFrom::Position(2), CommitsFrom::Time(11), CommitsFrom::Time(30), CommitsFrom::LastTime] {
        assert_eq!(broker.commits(from), [(3, 0, Some(8))], "{from:?}");
    }
    assert_eq!(broker.commits(CommitsFrom::Time(31)), []);

    broker.coordinator.topic_deleted("t");
    broker.commit("", -1, 1, 0);
    broker.fail_over(0);
    assert_eq!(broker.commits(CommitsFrom::Position(0)), [(4, 0, None), (5, 1, None), (6, 1, Some(0))]);
}

#[test]
fn only_the_newest_tombstones_are_kept() {
    let mut broker = Broker::new();
    for _ in 0..=commits::TOMBSTONES_MAX {
        broker.commit("", -1, 0, 1);
        broker.coordinator.topic_deleted("t");
    }
    broker.fail_over(0);
    let kept = broker.commits(CommitsFrom::Position(0));
    assert_eq!((kept.len(), kept[0]), (commits::TOMBSTONES_MAX, (3, 0, None)));
}

#[test]
fn one_deletion_writes_no_more_tombstones_than_are_kept() {
    let mut broker = Broker::new();
    let count = commits::TOMBSTONES_MAX as i32 + 5;
    broker.topic.partitions = count;
    let partition = |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
    let partitions = (0..count).map(partition).collect();
    let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "t".into(), partitions }];
    broker.apply(Op::Commit(OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() }));
    broker.coordinator.topic_deleted("t");
    broker.fail_over(0);

    let kept = broker.commits(CommitsFrom::Position(0));
    assert_eq!(kept.len(), commits::TOMBSTONES_MAX);
    assert_eq!(kept[0], (count.into(), 0, None));
}

#[test]
fn a_deleted_topic_loses_its_rows_but_not_those_of_a_longer_name_or_a_later_commit() {
    let mut broker = Broker::new();
    for topic in ["t", "t2"] {
        for partition in 0..3 {
            broker.coordinator.commit_decided(0, "g", topic, partition, 1);
        }
    }
    broker.fail_over(0);
    // These two rows are not stored yet.
    broker.coordinator.commit_decided(0, "g", "t", 1, 2);
    broker.coordinator.commit_decided(0, "g", "t2", 1, 2);
    broker.coordinator.topic_deleted("t");
    assert_eq!(broker.coordinator.rows.deleted.len(), 3);
    broker.coordinator.commit_decided(0, "g", "t", 2, 3);
    broker.fail_over(0);

    let offsets = &broker.coordinator.groups["g"].offsets;
    let of = |topic: &str| [0, 1, 2].map(|partition| offsets.get(topic, partition).map(|it| it.offset));
    assert_eq!(of("t"), [None, None, Some(3)]);
    assert_eq!(of("t2"), [Some(1), Some(2), Some(1)]);
}

#[test]
fn a_full_coordinator_delays_growth_and_serves_running_consumers() {
    let (mut broker, id) = Broker::with_member(join(""));
    broker.commit(&id, 1, 0, 3);
    broker.coordinator.rows.limits = crate::SharedLimits { member_bytes: 1, offset_bytes: 1, ..Default::default() };
    assert_eq!(broker.apply(Op::Join(join(""))), ConsumerGroupReply::Code(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS));
    assert_eq!(broker.commit(&id, 1, 1, 4), ErrorCode::COORDINATOR_LOAD_IN_PROGRESS);
    assert_eq!(broker.commit(&id, 1, 0, 4), ErrorCode::NONE);
    assert_eq!(joined(broker.apply(Op::Join(join(&id)))).generation_id, 2);
}

/// Commits offsets with much metadata, and returns the result for the last partition.
fn commit_widely(broker: &mut Broker, group_id: &str, count: i32) -> ErrorCode {
    let blank = OffsetCommitRequestPartition { committed_metadata: Some("m".repeat(3_800)), ..Default::default() };
    let partitions =
        (0..count).map(|partition_index| OffsetCommitRequestPartition { partition_index, ..blank.clone() });
    let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "t".into(), partitions: partitions.collect() }];
    broker.topic.partitions = count;
    let reply =
        broker.apply(Op::Commit(OffsetCommitRequest { group_id: group_id.into(), topics, ..Default::default() }));
    let ConsumerGroupReply::Committed(topics) = reply else { panic!("{reply:?}") };
    topics[0].partitions.last().unwrap().error_code
}

#[test]
fn one_group_has_a_limit_of_its_own() {
    let broker = &mut Broker::new();
    assert_eq!(commit_widely(broker, "large", 18_000), ErrorCode::INVALID_COMMIT_OFFSET_SIZE);
    assert_eq!(broker.coordinator.rows.offsets.total() >> 20, 64);
}

#[test]
fn an_application_with_a_new_group_for_each_start_leaves_capacity_for_others() {
    let broker = &mut Broker::new();
    broker.coordinator.rows.limits.offset_bytes = 1 << 20;
    let codes: Vec<_> = (0..100).map(|n| commit_widely(broker, &format!("console-consumer-{n}"), 4)).collect();
    assert_eq!([codes[50], codes[99]], [ErrorCode::NONE, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS]);
    assert_eq!(commit_widely(broker, "billing", 4), ErrorCode::NONE);
    assert_eq!(commit_widely(broker, "console-consumer-0", 5), ErrorCode::NONE, "it is small and active");
    assert_eq!(joined(broker.apply(Op::Join(join("")))).generation_id, 1);
}

#[test]
fn names_have_a_length_limit() {
    type Field = fn(&mut JoinGroupRequest) -> &mut String;
    let cases: [(Field, _, _); 4] = [
        (|request| &mut request.group_id, 1024, ErrorCode::INVALID_GROUP_ID),
        (|request| &mut request.protocol_type, 249, ErrorCode::INCONSISTENT_GROUP_PROTOCOL),
        (|request| &mut request.protocols[0].name, 249, ErrorCode::INCONSISTENT_GROUP_PROTOCOL),
        (|request| request.group_instance_id.get_or_insert_default(), 249, ErrorCode::INCONSISTENT_GROUP_PROTOCOL),
    ];
    for (field, bytes_max, code) in cases {
        let [longest, too_long] = [bytes_max, bytes_max + 1].map(|bytes| {
            let mut join = join("");
            *field(&mut join.request) = "n".repeat(bytes);
            Broker::new().apply(Op::Join(join))
        });
        assert_eq!((joined(longest).generation_id, too_long), (1, ConsumerGroupReply::Code(code)));
    }
}

#[test]
fn the_first_rebalance_waits_for_more_members() {
    let (mut broker, delayed) = (Broker::new(), Join { initial_delay_ms: 3_000, ..join("") });
    let [first, _] = [(); 2].map(|()| broker.apply(Op::Join(delayed.clone())));
    broker.fail_over(0);
    assert_eq!(broker.proposals_after(2_999), []);
    broker.pass(1);
    let response = joined(broker.resume(first));
    assert_eq!((response.generation_id, response.members.len()), (1, 2));
    broker.fail_over(0);
}
