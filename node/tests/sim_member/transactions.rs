//! A Kafka producer that writes each number to two partitions in one transaction, and the checker of the result.
//!
//! It repeats a request at random members until it gets an answer. Its timeout is short, so leaders abort some of its
//! transactions. Both partitions must finally show exactly the numbers whose commits were acknowledged.

use std::sync::Arc;

use triune_mq::transaction::{self, Action, Producer, Sender};
use triune_mq::wire::ErrorCode;
use triune_mq::{
    Append, Batch, CommittedFilter, Fetch, FetchPartition, NewTopic, Plan, Queue, QueueError, Record, Sequence,
};
use triune_node::member::api::{Call, Refusal, Reply, RequestId};
use triune_node::member::stores::mq::{Answer, Op};
use triune_sim::{Counters, Rng};
use triune_storage::OrderedStore;

/// What many seeds together must have seen.
pub const SOMETIMES: [&str; 3] = ["Kafka transaction committed", "Kafka transaction aborted", "Kafka transaction lost"];

/// The topic and the transactional id.
const NAME: &str = "pairs";

#[derive(Default)]
pub struct TransactionalClient {
    /// The unanswered call and its member.
    pub open: Option<(RequestId, usize)>,
    step: Step,
    producer: Producer,
    number: i64,
    committed: Vec<i64>,
    /// A delayed Init fenced the producer while it waited for these commits.
    unknown: Vec<i64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Step {
    #[default]
    Create,
    Init,
    Send(i32),
    End(bool),
}

impl TransactionalClient {
    pub fn call(&self) -> Call {
        let (transactional_id, Producer { id: producer_id, epoch }) = (NAME.into(), self.producer);
        let (producer, action) = match self.step {
            Step::Create => return Call::write(Op::CreateTopics(vec![NewTopic::new(NAME, 2)])),
            Step::Send(partition) => {
                let record = Record { timestamp_ms: self.number, ..Record::default() };
                let batch = Batch::build_transactional(&[record], Sequence { producer_id, epoch, first: 0 });
                let appends = vec![Append { topic: NAME.into(), partition, batch }];
                return Call::write(Op::ProduceAs(Sender { transactional_id, v2: true }.into(), appends));
            }
            Step::Init => (Producer::default(), Action::Init { timeout_ms: 300 }),
            Step::End(commit) => (self.producer, Action::End { commit }),
        };
        Call::write(Op::Transaction(transaction::Op { transactional_id, producer, v2: true, action }.into()))
    }

    pub fn answered(
        &mut self,
        result: Result<Reply, Refusal>,
        rng: &mut Rng,
        counters: &mut Counters,
    ) -> Result<(), String> {
        use transaction::Answer::{Failed, Producer};
        let Ok(Reply::Mq(answer)) = result else { return Ok(()) };
        self.step = match (self.step, answer) {
            (Step::Create, _) => Step::Init,
            (Step::Send(0), Answer::Produce(results)) if results[0].is_ok() => Step::Send(1),
            (Step::Send(_), Answer::Produce(results)) if results[0].is_ok() => Step::End(rng.below(3) > 0),
            (Step::Send(_), Answer::Produce(results)) if results[0] == Err(QueueError::StaleProducerEpoch) => {
                Step::Init
            }
            (Step::End(commit), Answer::Transaction(Failed(code))) => {
                counters.hit(SOMETIMES[2]);
                self.unknown.extend((commit && code == ErrorCode::PRODUCER_FENCED).then_some(self.number));
                Step::Init
            }
            (step, Answer::Transaction(Producer(producer))) => {
                if let Step::End(commit) = step {
                    counters.hit(SOMETIMES[usize::from(!commit)]);
                    self.committed.extend(commit.then_some(self.number));
                }
                (self.producer, self.number) = (producer, self.number + 1);
                Step::Send(0)
            }
            other => return Err(format!("Kafka transaction: unexpected {other:?}")),
        };
        Ok(())
    }

    pub fn judge(&self, store: Arc<dyn OrderedStore>) -> Result<(), String> {
        let queue = Queue::load(store).unwrap();
        let [first, second] = [0, 1].map(|partition| read_committed(&queue, partition));
        let is_unknown =
            |number: &i64| self.unknown.contains(number) || (self.step, self.number) == (Step::End(true), *number);
        if first == second && first.iter().filter(|number| !is_unknown(number)).eq(&self.committed) {
            return Ok(());
        }
        Err(format!("Kafka transactions: {:?} were committed, but {first:?} and {second:?} are read", self.committed))
    }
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
