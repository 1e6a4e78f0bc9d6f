//! A Kafka connection that sends exactly what a test specifies, and builders for the usual requests.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use bytes::Bytes;
use triune_mq::wire::*;
use triune_mq::{Batch, CommittedFilter, RawRecord};

use crate::harness::{TIMEOUT, until};

pub struct Client(pub TcpStream);

impl Client {
    pub fn connect(addr: &str) -> Self {
        let stream = until("the port is open", || TcpStream::connect(addr).ok());
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(stream)
    }

    pub fn send<A: Api>(&mut self, request: &A) {
        self.0.write_all(&frame(0, request)).unwrap();
    }

    pub fn receive_frame(&mut self) -> Bytes {
        let mut size = [0; 4];
        self.0.read_exact(&mut size).unwrap();
        let mut frame = vec![0; u32::from_be_bytes(size) as usize];
        self.0.read_exact(&mut frame).unwrap();
        frame.into()
    }

    pub fn receive<A: Api>(&mut self) -> (i32, A::Response) {
        decode_response::<A>(self.receive_frame(), A::KEY.version_by_name()).unwrap()
    }

    pub fn call<A: Api>(&mut self, request: &A) -> A::Response {
        self.send(request);
        self.receive::<A>().1
    }

    /// Uses the newest version, in which topics may have ids.
    pub fn call_newest<A: Api>(&mut self, request: &A) -> A::Response {
        self.call_in_version(*ApiKey::versions(A::KEY).end(), request)
    }

    pub fn call_in_version<A: Api>(&mut self, version: i16, request: &A) -> A::Response {
        let mut writer = Writer::default();
        writer.request(version, 0, "test", request);
        self.0.write_all(&writer.to_bytes()).unwrap();
        decode_response::<A>(self.receive_frame(), version).unwrap().1
    }

    pub fn is_closed(&mut self) -> bool {
        self.0.read(&mut [0]).map_or_else(|error| error.kind() == ErrorKind::ConnectionReset, |count| count == 0)
    }

    pub fn metadata(&mut self, topic: &str, allow_auto_topic_creation: bool) -> MetadataResponse {
        let topics = Some(vec![MetadataRequestTopic { topic_id: 0, name: Some(topic.into()) }]);
        self.call(&MetadataRequest { topics, allow_auto_topic_creation, ..Default::default() })
    }

    pub fn create(&mut self, topic: &str) {
        until("the topic exists", || self.metadata(topic, true).topics[0].error_code.into_result().ok());
    }

    pub fn produce(&mut self, request: &ProduceRequest) -> Result<i64, ErrorCode> {
        let result = &self.call(request).responses[0].partition_responses[0];
        result.error_code.into_result().map(|()| result.base_offset)
    }

    pub fn fetch(&mut self, topic: &str, offset: i64, wait_ms: i32) -> Result<Vec<Bytes>, ErrorCode> {
        values(self.call(&fetch(topic, offset, wait_ms)))
    }

    pub fn heartbeat(&mut self, member: &JoinGroupResponse) -> ErrorCode {
        let (generation_id, member_id) = (member.generation_id, member.member_id.clone());
        let request = HeartbeatRequest { group_id: "g".into(), generation_id, member_id, group_instance_id: None };
        self.call(&request).error_code
    }

    /// Gets a member id and returns the request that joins with it.
    pub fn new_member(&mut self, rebalance_timeout_ms: i32) -> JoinGroupRequest {
        let request = JoinGroupRequest {
            group_id: "g".into(),
            session_timeout_ms: 600_000,
            rebalance_timeout_ms,
            protocol_type: "test".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: Bytes::new() }],
            ..Default::default()
        };
        let response = self.call(&request);
        assert_eq!(response.error_code, ErrorCode::MEMBER_ID_REQUIRED);
        JoinGroupRequest { member_id: response.member_id, ..request }
    }
}

pub fn frame<A: Api>(correlation_id: i32, request: &A) -> Bytes {
    let mut writer = Writer::default();
    writer.request(A::KEY.version_by_name(), correlation_id, "test", request);
    writer.to_bytes()
}

pub fn record(value: impl Into<Bytes>) -> RawRecord {
    RawRecord { timestamp_ms: 1000, value: Some(value.into()), ..RawRecord::default() }
}

pub fn batch(value: impl Into<Bytes>) -> Bytes {
    Batch::build(&[record(value)], None).bytes().clone()
}

pub fn produce(topic: &str, records: Bytes) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index: 0, records }];
    let topic_data = vec![TopicProduceData { topic_id: 0, name: topic.into(), partition_data }];
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data }
}

pub fn fetch(topic: &str, fetch_offset: i64, max_wait_ms: i32) -> FetchRequest {
    let partitions = vec![FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![FetchTopic { topic_id: 0, topic: topic.into(), partitions }];
    FetchRequest { max_wait_ms, min_bytes: 1, topics, ..Default::default() }
}

/// Returns the values without the markers, and the offset of the next fetch if there was a batch.
pub fn page(mut response: FetchResponse) -> Result<(Vec<Bytes>, Option<i64>), ErrorCode> {
    let fetched = response.responses[0].partitions.remove(0);
    fetched.error_code.into_result()?;
    let batches = Vec::from_iter(fetched.records.0.into_iter().flat_map(Batch::split));
    let visible = batches.iter().filter(|batch| CommittedFilter::new([]).accepts(batch));
    let values = visible.flat_map(|batch| batch.records().unwrap()).map(|record| record.value.unwrap());
    Ok((values.collect(), batches.last().map(Batch::end_offset)))
}

pub fn values(mut response: FetchResponse) -> Result<Vec<Bytes>, ErrorCode> {
    let fetched = response.responses[0].partitions.remove(0);
    fetched.error_code.into_result()?;
    let records = fetched.records.0.into_iter().flat_map(Batch::split).flat_map(|batch| batch.records().unwrap());
    Ok(records.map(|record| record.value.unwrap()).collect())
}
