//! A Kafka producer that writes each number to two partitions and as a group's offset in one transaction, and the
//! checker of the result. The partitions may be in data groups, away from the coordinator.
//!
//! It retries a request until it gets a response, and often changes members. Its timeout is short, so leaders abort
//! some of its transactions. Both partitions must finally show exactly the numbers whose commits were acknowledged.
//!
//! Some requests get stuck, as in the socket of a paused member. The producer retries them or aborts, and they arrive
//! during a later transaction. In version 1 of the protocol, only their stamps distinguish them from that transaction's
//! own.
//!
//! The Kafka API's own cores route the requests, join the branches and create the stamps.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::Unbounded;
use std::sync::Arc;

use triune_member::api::{Call, Consistency, Output, RequestError, RequestId};
use triune_member::store::Ops;
use triune_mq::internal::store::{Op, Query, QueueReply};
use triune_mq::internal::transaction::{self, Action, Producer, Sender};
use triune_mq::internal::{Append, Fetch, FetchPartition, NewTopic, Placement, Plan, QueueError, consumer_group};
use triune_mq::testing::Queue;
use triune_mq::testing::routing::{self, Join, JoinStep};
use triune_mq::testing::stamping::{Connection, Progress};
use triune_mq::testing::tables;
use triune_mq::wire;
use triune_mq::{Batch, CommittedFilter, RawRecord, Sequence};
use triune_sim::{Counters, Rng};
use triune_storage::OrderedStore;
use triune_transport::GroupId;

use crate::member::pipeline::RowsByGroup;
use crate::member::typed::{Reply, read_call};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 6] = [
    "Kafka transaction committed",
    "Kafka transaction aborted",
    "Kafka transaction lost",
    "Kafka transaction over groups",
    "late Kafka request rejected",
    "Kafka branch joined by the member",
];

/// The topic and the transactional id.
const NAME: &str = "pairs";
const GROUP: &str = "readers";

const NOT_JOINED: QueueError = QueueError::Transaction(routing::NOT_JOINED);

#[derive(Default)]
pub struct TransactionalClient {
    /// The pending call and its member.
    pub open: Option<(RequestId, usize)>,
    step: Step,
    placement: Placement,
    producer: Producer,
    number: i64,
    committed: Vec<i64>,
    /// The version of the protocol. It is drawn again with each epoch.
    v2: bool,
    /// The next sequence number of each partition.
    sequences: [i32; 2],
    /// No copy of the current step's request has been made.
    is_first_try: bool,
    /// The member that it is connected to, and that member's state of the connection.
    connection: Option<(usize, Connection)>,
    /// The join that precedes the current step's write, and what it needs next.
    join: Option<(Join, JoinStep)>,
    /// Requests that their member has not read yet, with the number of their transaction.
    stuck: Vec<(i64, (usize, Connection), Call)>,
    /// The calls that they have become. No client waits for these.
    pub late: BTreeSet<RequestId>,
    /// By member.
    progress: BTreeMap<usize, Progress>,
    pub is_unstamped: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Step {
    #[default]
    Create,
    Locate,
    Init,
    AddPartitions,
    Send(i32),
    AddConsumerGroup,
    SendOffset,
    End(bool),
}

impl TransactionalClient {
    pub fn observe(&mut self, member: usize, output: &Output) {
        self.progress.entry(member).or_default().observe(output);
    }

    pub fn member_stopped(&mut self, member: usize) {
        self.progress.remove(&member);
        self.stuck.retain(|(_, (at, _), _)| *at != member);
        self.open.take_if(|(_, at)| *at == member);
        if self.connection.take_if(|(at, _)| *at == member).is_some() {
            self.join = None;
        }
    }

    /// Returns the producer's next call or a late one, each with its member, or nothing if the request gets stuck.
    pub fn call(&mut self, id: RequestId, member: usize, rng: &mut Rng) -> Option<(usize, Call)> {
        if self.stuck.first().is_some_and(|(number, ..)| *number < self.number) && rng.below(4) == 0 {
            let (_, (member, connection), call) = self.stuck.remove(0);
            self.late.insert(id);
            // Behind a partition, the member may not know that the client has disconnected. A broker is then no safer,
            // except for the requests to the coordinator.
            let has_hung_up = rng.coin() || !op_of(&call).is_some_and(Op::has_one_connection);
            return Some((member, self.stamped(member, &connection, call, has_hung_up)));
        }
        if self.connection.is_none() || (self.join.is_none() && rng.below(6) == 0) {
            self.connection = Some((member, Connection::new(id.0, self.progress_of(member))));
        }
        let (connection, write) = (self.connection.clone()?, self.request());
        if self.join.is_none() {
            self.join = join_before(&write).map(|join| (join.clone(), join.start()));
        }
        let (call, is_first_try) = match &self.join {
            Some((_, JoinStep::Call(group, ask))) => (ask.call.clone().in_group(*group), false),
            _ => (write, std::mem::take(&mut self.is_first_try)),
        };
        if matches!(self.step, Step::Create | Step::Locate) || rng.below(12) > 0 {
            self.open = Some((id, connection.0));
            return Some((connection.0, self.stamped(connection.0, &connection.1, call, false)));
        }
        self.stuck.push((self.number, connection, call));
        (self.connection, self.join) = (None, None);
        // Like librdkafka, it then uses the sequence number of an unacknowledged batch again.
        if is_first_try && !matches!(self.step, Step::Init | Step::End(_)) && rng.coin() {
            self.step = Step::End(false);
        }
        None
    }

    fn progress_of(&self, member: usize) -> Progress {
        self.progress.get(&member).cloned().unwrap_or_default()
    }

    fn stamped(&self, member: usize, connection: &Connection, call: Call, has_hung_up: bool) -> Call {
        let needed = op_of(&call).filter(|_| !self.is_unstamped).and_then(|op| Some((op.stamp()?, op.clone())));
        let (Some((stamp, op)), &Call::Write { group, .. }) = (needed, &call) else { return call };
        Call::write(connection.stamped(stamp, op, group, &self.progress_of(member), has_hung_up)).in_group(group)
    }

    fn request(&self) -> Call {
        let (transactional_id, Producer { id: producer_id, epoch }) = (NAME.into(), self.producer);
        let (producer, action) = match self.step {
            Step::Create => return Call::write(Op::CreateTopics(vec![NewTopic::new(NAME, 2)])),
            Step::Locate => return read_call(Query::Topics(Some(vec![NAME.into()])), Consistency::Linearizable),
            Step::AddPartitions => (
                self.producer,
                Action::AddPartitions(vec![wire::TopicPartitions { name: NAME.into(), partitions: vec![0, 1] }]),
            ),
            Step::AddConsumerGroup => (self.producer, Action::AddConsumerGroup(GROUP.into())),
            Step::SendOffset => (self.producer, Action::CommitOffsets(offset_commit(self.number))),
            Step::Send(partition) => {
                let first = self.sequences[partition as usize];
                let record = RawRecord { timestamp_ms: self.number, ..RawRecord::default() };
                let batch = Batch::build_transactional(&[record], Sequence { producer_id, epoch, first });
                let appends = vec![Append { topic: NAME.into(), partition, batch }];
                return Call::write(Op::ProduceAs(Sender { transactional_id, v2: self.v2 }.into(), appends))
                    .in_group(GroupId(self.placement.group_of(partition)));
            }
            Step::Init => (Producer::default(), Action::Init { timeout_ms: [2000, 300][self.number as usize % 2] }),
            Step::End(false) if !self.v2 => (self.producer, Action::Cancel),
            Step::End(commit) => (self.producer, Action::End { commit }),
        };
        let op = transaction::Op { transactional_id, producer, v2: self.v2, action };
        Call::write(Op::Transaction(op.into()))
    }

    pub fn answered(
        &mut self,
        result: Result<Reply, RequestError>,
        rng: &mut Rng,
        counters: &mut Counters,
    ) -> Result<(), String> {
        use transaction::TransactionReply::{Failed, Partitions, Producer};
        let is_spread = self.placement != Placement::default();
        let result = result.map(|reply| if let Reply::Mq(answer) = reply { answer } else { panic!("{reply:?}") });
        if let Some((member, connection)) = &mut self.connection {
            result.as_ref().err().inspect(|error| connection.after_failure(error, || rng.below(u64::MAX)));
            connection.before_response(self.progress.get(member).cloned().unwrap_or_default(), || true);
        }
        if let Some((mut join, JoinStep::Call(_, ask))) = self.join.take() {
            match join.on_response(result.map(ask.response)) {
                JoinStep::Failed(_) => {
                    counters.hit(SOMETIMES[2]);
                    self.step = Step::Init;
                }
                JoinStep::Unknown(_) | JoinStep::Rejected(_) => {}
                next => {
                    if matches!(ask.call, Call::Write { .. }) {
                        counters.hit(SOMETIMES[5]);
                    }
                    self.join = Some((join, next));
                }
            }
            return Ok(());
        }
        let Ok(answer) = result else { return Ok(()) };
        if let (Step::Send(partition), QueueReply::Produce(results)) = (self.step, &answer) {
            self.sequences[partition as usize] += i32::from(results[0].is_ok());
        }
        self.is_first_try = true;
        self.step = match (self.step, answer) {
            (Step::Create, _) => Step::Locate,
            (Step::Locate, QueueReply::Topics(topics)) => {
                self.placement = topics[0].as_ref().unwrap().placement;
                Step::Init
            }
            (Step::AddPartitions, QueueReply::Transaction(Partitions(_))) => Step::Send(0),
            (Step::AddConsumerGroup, QueueReply::Transaction(Producer(_))) => Step::SendOffset,
            (Step::SendOffset, QueueReply::Transaction(Partitions(_))) => Step::End(rng.below(3) > 0),
            (Step::AddPartitions | Step::AddConsumerGroup | Step::SendOffset, QueueReply::Transaction(Failed(_))) => {
                counters.hit(SOMETIMES[2]);
                Step::Init
            }
            (Step::Send(0), QueueReply::Produce(results)) if results[0].is_ok() => Step::Send(1),
            (Step::Send(_), QueueReply::Produce(results)) if results[0].is_ok() && self.v2 => Step::SendOffset,
            (Step::Send(_), QueueReply::Produce(results)) if results[0].is_ok() => Step::AddConsumerGroup,
            (Step::Send(_), QueueReply::Produce(results)) if is_spread && results[0] == Err(NOT_JOINED) => {
                counters.hit(SOMETIMES[2]);
                Step::Init
            }
            (Step::Send(_), QueueReply::Produce(results)) if results[0] == Err(QueueError::StaleProducerEpoch) => {
                Step::Init
            }
            (Step::End(_), QueueReply::Transaction(Failed(_))) => {
                counters.hit(SOMETIMES[2]);
                Step::Init
            }
            (step, QueueReply::Transaction(Producer(producer))) => {
                if let Step::End(commit) = step {
                    counters.hit(SOMETIMES[usize::from(!commit)]);
                    if is_spread {
                        counters.hit(SOMETIMES[3]);
                    }
                    self.committed.extend(commit.then_some(self.number));
                }
                if producer != self.producer {
                    (self.sequences, self.v2) = ([0; 2], rng.below(3) == 0);
                }
                (self.producer, self.number) = (producer, self.number + 1);
                if self.v2 { Step::Send(0) } else { Step::AddPartitions }
            }
            other => return Err(format!("Kafka transaction: unexpected {other:?}")),
        };
        Ok(())
    }

    /// Counts the commits that were acknowledged.
    pub const fn commits(&self) -> usize {
        self.committed.len()
    }

    pub fn judge(&self, group_rows: &RowsByGroup) -> Result<(), String> {
        self.judge_restored(group_rows, self.commits())
    }

    /// Checks rows that have the first `commits_min` commits, and may lack those from some later one on.
    pub fn judge_restored(&self, group_rows: &RowsByGroup, commits_min: usize) -> Result<(), String> {
        // Before it has located the topic, the client has written nothing. A cut can precede the topic's group, too.
        let read = |partition| match group_rows.get(&self.placement.group_of(partition)) {
            Some(rows) => read_committed(&Queue::load(rows.clone()).unwrap(), partition),
            None => Vec::new(),
        };
        let [first, second] = [0, 1].map(read);
        let offset = group_rows.values().find_map(|rows| committed_offset(&**rows));
        if offset.as_ref() != first.last() {
            return Err(format!("Kafka transactions: the offset is {offset:?} after {first:?}"));
        }
        let is_unknown = |number: &i64| (self.step, self.number) == (Step::End(true), *number);
        let known = Vec::from_iter(first.iter().copied().filter(|number| !is_unknown(number)));
        if first == second && known.len() >= commits_min && self.committed.starts_with(&known) {
            return Ok(());
        }
        Err(format!("Kafka transactions: {:?} were committed, but {first:?} and {second:?} are read", self.committed))
    }
}

fn op_of(call: &Call) -> Option<&Op> {
    if let Call::Write { ops: Ops::One(op), .. } = call { op.get() } else { None }
}

fn join_before(write: &Call) -> Option<Join> {
    match (op_of(write)?, write) {
        (Op::ProduceAs(sender, appends), Call::Write { group, .. }) if group.0 != 0 => {
            Join::of_appends(*group, sender, appends)
        }

        _ => None,
    }
}

/// Whether no message is in transit and no transaction holds back a last stable offset.
pub fn have_ended(group_rows: &[Arc<dyn OrderedStore>]) -> bool {
    group_rows.iter().all(|rows| {
        let mut is_open = false;
        scan(&**rows, tables::OPEN_TRANSACTIONS, |_, _| is_open = true);
        !is_open && !Queue::load(rows.clone()).unwrap().has_messages()
    })
}

fn scan(rows: &dyn OrderedStore, table: triune_storage::Table, mut visit: impl FnMut(&[u8], &[u8])) {
    let visit = &mut |key: &[u8], row: &[u8]| {
        visit(key, row);
        true
    };
    rows.view().unwrap().scan(table, (Unbounded, Unbounded), visit).unwrap();
}

fn offset_commit(committed_offset: i64) -> wire::OffsetCommitRequest {
    let mut topic = wire::OffsetCommitRequestTopic { name: NAME.into(), ..Default::default() };
    topic.partitions.push(wire::OffsetCommitRequestPartition { committed_offset, ..Default::default() });
    wire::OffsetCommitRequest { group_id: GROUP.into(), topics: vec![topic], ..Default::default() }
}

fn committed_offset(rows: &dyn OrderedStore) -> Option<i64> {
    let mut groups = triune_mq::testing::consumer_group::Coordinator::default();
    scan(rows, tables::CONSUMER_GROUPS, |key, row| groups.load_row(key, row).unwrap());
    let request = wire::OffsetFetchRequest { group_id: GROUP.into(), topics: None, ..Default::default() };
    let consumer_group::ConsumerGroupReply::Offsets(topics) = groups.read(consumer_group::Query::Offsets(request))
    else {
        return None;
    };
    Some(topics.first()?.partitions[0].committed_offset)
}

fn read_committed(queue: &Queue, partition: i32) -> Vec<i64> {
    let partitions = vec![FetchPartition { topic: NAME.into(), partition, offset: 0, bytes_max: usize::MAX }];
    let fetch = Fetch { partitions, bytes_max: usize::MAX, read_committed: true, ..Fetch::default() };
    let Ok(fetched) = queue.fetch(&fetch).finish().remove(0) else { return Vec::new() };
    let mut filter = CommittedFilter::new(fetched.aborted.iter().map(|it| (it.producer_id, it.first_offset)));
    fetched
        .batches()
        .filter(|batch| filter.accepts(batch))
        .map(|batch| batch.records().unwrap()[0].timestamp_ms)
        .collect()
}
