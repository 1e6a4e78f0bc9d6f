//! Kafka transactions on the wire. `KAFKA_REFERENCE` works as in `protocol.rs`, except for the election.
//! Start that broker with `log.roll.hours=1000000` and `log.retention.ms=-1`, because the records are dated 1970.

use std::process::Command;

use triune_mq::testing::wire::*;
use triune_mq::wire::*;
use triune_mq::{Batch, CommittedFilter, Sequence};

use super::client::{Client, batch, fetch, produce, record};
use crate::harness::{Cluster, Server, until};

pub struct Producer {
    pub(super) client: Client,
    id: String,
    sequence: Sequence,
}

impl Producer {
    pub fn new(addr: &str, id: &str, transaction_timeout_ms: i32) -> Self {
        let mut client = Client::connect(addr);
        client.call(&FindCoordinatorRequest { key_type: 1, coordinator_keys: vec![id.into()], ..Default::default() });
        let request =
            InitProducerIdRequest { transactional_id: Some(id.into()), transaction_timeout_ms, ..Default::default() };
        let init = || Some(client.call(&request)).filter(|response| response.error_code == ErrorCode::NONE);
        let InitProducerIdResponse { producer_id, producer_epoch: epoch, .. } = until("an id is issued", init);
        Self { client, id: id.into(), sequence: Sequence { producer_id, epoch, first: 0 } }
    }

    /// Sends the first record of a transaction.
    pub fn send(&mut self, value: &'static str) -> Result<i64, ErrorCode> {
        let batch = Batch::build_transactional(&[record(value)], self.sequence).bytes().clone();
        self.client.produce(&ProduceRequest { transactional_id: Some(self.id.clone()), ..produce("t", batch) })
    }

    /// Adds the offset 1 of the group `g` to the transaction.
    pub(super) fn commit_offset(&mut self, generation_id: i32, member_id: &str) -> ErrorCode {
        let partitions = vec![TxnOffsetCommitRequestPartition { committed_offset: 1, ..Default::default() }];
        let request = TxnOffsetCommitRequest {
            transactional_id: self.id.clone(),
            group_id: "g".into(),
            producer_id: self.sequence.producer_id,
            producer_epoch: self.sequence.epoch,
            generation_id,
            member_id: member_id.into(),
            group_instance_id: None,
            topics: vec![TxnOffsetCommitRequestTopic { name: "t".into(), topic_id: 0, partitions }],
        };
        self.client.call(&request).topics[0].partitions[0].error_code
    }

    /// Returns the next epoch.
    pub(super) fn end(&mut self, committed: bool) -> Result<i16, ErrorCode> {
        let Sequence { producer_id, epoch: producer_epoch, .. } = self.sequence;
        let response = self.client.call(&EndTxnRequest {
            transactional_id: self.id.clone(),
            producer_id,
            producer_epoch,
            committed,
        });
        response.error_code.into_result().map(|()| response.producer_epoch)
    }
}

#[test]
fn transactions_commit_abort_fence_and_time_out_through_an_election() {
    let (mut cluster, leader) = super::start();
    commit_abort_fence_and_time_out(&mut cluster, leader);
}

#[test]
fn a_branch_reports_each_partitions_own_error() {
    let cluster = Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 1, &["--mq-quota=1MiB"]);
    let addr = &cluster.kafka_addrs()[0];
    let client = &mut Client::connect(addr);
    super::command(&cluster, "topic create filler --set triune.group=0", "").unwrap();
    super::command(&cluster, "topic create t --set triune.group=2000", "").unwrap();
    let producer = Producer::new(addr, "p", 600_000);
    let records = Batch::build_transactional(&[record("x")], producer.sequence).bytes().clone();
    let mut request = ProduceRequest { transactional_id: Some("p".into()), ..produce("t", records.clone()) };
    request.topic_data[0].partition_data.insert(0, PartitionProduceData { index: 9, records });
    let codes: Vec<_> = client.call(&request).responses[0].partition_responses.iter().map(|it| it.error_code).collect();
    assert_eq!(codes, [ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, ErrorCode::NONE]);

    let topics = ["no/name", "t", "t"].map(|name| TopicPartitions { name: name.into(), partitions: vec![0, 9] });
    let described = client.call(&DescribeProducersRequest { topics: topics.into() }).topics;
    let found = described.iter().flat_map(|it| &it.partitions).map(|it| (it.error_code, it.active_producers.len()));
    let invalid = (ErrorCode::INVALID_TOPIC_EXCEPTION, 0);
    let unknown = (ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, 0);
    assert_eq!(found.collect::<Vec<_>>(), [invalid, invalid, (ErrorCode::NONE, 1), unknown]);

    let mut next = Producer::new(addr, "p", 600_000);
    let filler = produce("filler", batch(vec![0; 300_000]));
    until("the quota is reached", || (client.produce(&filler) == Err(ErrorCode::KAFKA_STORAGE_ERROR)).then_some(()));
    assert_eq!(next.send("refused"), Err(ErrorCode::KAFKA_STORAGE_ERROR));
    let Sequence { producer_id, epoch: producer_epoch, .. } = next.sequence;
    let topics = vec![TopicPartitions { name: "t".into(), partitions: vec![0] }];
    let add = AddPartitionsToTxnRequest { transactional_id: "p".into(), producer_id, producer_epoch, topics };
    assert_eq!(client.call(&add).topics[0].partitions[0].error_code, ErrorCode::KAFKA_STORAGE_ERROR);
}

/// librdkafka ignores the markers below its position, which may be anywhere in the response to a late request.
#[test]
fn a_consumer_that_skips_the_start_of_a_response_still_gets_the_committed_records_and_no_others() {
    let cluster = Cluster::start_with(Server::Triune { disk: "real" }, &[]);
    let addr = &cluster.kafka_addrs()[0];
    let client = &mut Client::connect(addr);
    client.create("t");
    let mut producer = Producer::new(addr, "p", 600_000);
    let mut other = Producer::new(addr, "other", 600_000);
    for (value, commits) in [("aborted", false), ("committed", true)] {
        producer.send(value).unwrap();
        producer.sequence.epoch = producer.end(commits).unwrap();
        producer.sequence.first = 0;
    }
    // This abort's marker is behind the last stable offset, so the response must list the transaction as aborted.
    assert_eq!([producer.send("aborted later"), other.send("open")], [Ok(4), Ok(5)]);
    producer.end(false).unwrap();
    let fetched = until("it is stable", || Some(read_committed(client)).filter(|it| it.last_stable_offset == 5));

    let aborted = fetched.aborted_transactions.unwrap();
    for position in 0..=2 {
        let mut filter = CommittedFilter::new(aborted.iter().map(|it| (it.producer_id, it.first_offset)));
        let batches = fetched.records.0.iter().cloned().flat_map(Batch::split);
        let read = batches.filter(|batch| batch.base_offset() >= position && filter.accepts(batch));
        assert_eq!(Vec::from_iter(read.map(|batch| batch.base_offset())), [2], "from {position}");
    }
}

/// Kills the member `leader` partway through.
pub(super) fn commit_abort_fence_and_time_out(cluster: &mut Cluster, leader: usize) {
    let addr = &std::env::var("KAFKA_REFERENCE").unwrap_or_else(|_| cluster.kafka_addrs().remove((leader + 1) % 3));
    let client = &mut Client::connect(addr);
    client.create("t");
    let mut producer = Producer::new(addr, "p", 600_000);
    let mut crashed = Producer::new(addr, "crashed", 500);
    assert_eq!(producer.end(true), Err(ErrorCode::INVALID_TXN_STATE));
    assert_eq!([producer.send("committed"), crashed.send("timed out")], [Ok(0), Ok(1)]);
    cluster.kill(leader);
    if std::env::var_os("KAFKA_REFERENCE").is_none() {
        only_librdkafka_keeps_seeing_a_dead_broker(addr);
    }
    wait_for_state(client, "crashed", "CompleteAbort");
    assert_eq!(crashed.send("late"), Err(ErrorCode::INVALID_PRODUCER_EPOCH));
    assert_eq!([crashed.end(true), crashed.end(false)], [Err(ErrorCode::INVALID_TXN_STATE), Ok(1)]);
    an_open_transaction_is_described_but_not_read(client);

    assert_eq!(producer.end(true), Ok(1));
    wait_for_state(client, "p", "CompleteCommit");
    assert_eq!([producer.end(true), producer.end(false)], [Ok(1), Err(ErrorCode::INVALID_TXN_STATE)]);
    assert_eq!(producer.send("delayed"), Err(ErrorCode::INVALID_PRODUCER_EPOCH));
    producer.sequence.epoch = 1;
    assert_eq!(producer.send("fenced"), Ok(4));
    Producer::new(addr, "p", 600_000);
    assert_eq!(producer.end(true), Err(ErrorCode::PRODUCER_FENCED));

    let fetched = read_committed(client);
    assert_eq!((fetched.last_stable_offset, fetched.high_watermark), (6, 6));
    if std::env::var_os("KAFKA_REFERENCE").is_none() {
        // Both aborts have completed, so only the committed record and the last marker are sent.
        assert_eq!(fetched.aborted_transactions.unwrap(), []);
        assert!(fetched.records.0.into_iter().flat_map(Batch::split).map(|batch| batch.base_offset()).eq([0, 5]));
    }
    let consumed = Command::new(env!("CARGO_BIN_EXE_triune")).args(["consume", "t", "-b", addr]).output().unwrap();
    assert!(consumed.status.success() && consumed.stdout == b"committed\n", "{consumed:?}");
}

fn only_librdkafka_keeps_seeing_a_dead_broker(addr: &str) {
    let mut client = Client::connect(addr);
    until("two brokers are listed", || (client.metadata("t", false).brokers.len() == 2).then_some(()));
    client.call(&ApiVersionsRequest { client_software_name: "librdkafka".into(), ..Default::default() });
    assert_eq!(
        [client.metadata("t", false), client.call(&MetadataRequest::default())].map(|response| response.brokers.len()),
        [3, 2]
    );
}

fn an_open_transaction_is_described_but_not_read(client: &mut Client) {
    let fetched = read_committed(client);
    assert_eq!((fetched.last_stable_offset, fetched.high_watermark, fetched.records.0.len()), (0, 3, 0));
    for (isolation_level, timestamp, offset) in [(0, -1, 3), (1, -1, 0), (0, 1000, 0), (1, 1000, -1)] {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: "t".into(), partitions }];
        let found = client.call(&ListOffsetsRequest { timeout_ms: 0, replica_id: -1, isolation_level, topics });
        assert_eq!(found.topics[0].partitions[0].offset, offset);
    }
    let topics = wait_for_state(client, "p", "Ongoing").topics;
    let producers = client.call(&DescribeProducersRequest { topics }).topics.remove(0).partitions.remove(0);
    let mut starts: Vec<_> = producers.active_producers.iter().map(|state| state.current_txn_start_offset).collect();
    starts.sort_unstable();
    assert_eq!(starts, [-1, 0]);
    let ongoing = ListTransactionsRequest { state_filters: vec!["Ongoing".into()], ..Default::default() };
    until("one broker lists it", || {
        let brokers = client.metadata("t", false).brokers.into_iter().map(|at| format!("{}:{}", at.host, at.port));
        let listed = brokers.flat_map(|addr| Client::connect(&addr).call(&ongoing).transaction_states);
        listed.map(|state| state.transactional_id).eq(["p"]).then_some(())
    });
}

pub(super) fn read_committed(client: &mut Client) -> FetchPartitionResponse {
    client.call(&FetchRequest { isolation_level: 1, ..fetch("t", 0, 0) }).responses[0].partitions.remove(0)
}

fn wait_for_state(client: &mut Client, id: &str, state: &str) -> DescribedTransaction {
    let request = DescribeTransactionsRequest { transactional_ids: vec![id.into()] };
    until(state, || client.call(&request).transaction_states.pop().filter(|it| it.transaction_state == state))
}
