//! Connections and streams survive what ordinary clients do: bursts, cancelled calls and half-closed watches.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use tokio::net::TcpStream;
use tonic::transport::Channel;
use triune_kv::pb::etcdserverpb as pb;
use triune_kv::pb::etcdserverpb::watch_request::RequestUnion;

use super::monitoring::metric;
use super::{channel, put, runtime, serving};
use crate::harness::{Cluster, Server, TIMEOUT, until_async};

const BURST: i64 = 20_000;

#[test]
fn a_burst_of_renewals_is_answered_in_order() {
    with_member(async |cluster, other| {
        let grant = pb::LeaseGrantRequest { id: BURST, ttl: 600 };
        pb::lease_client::LeaseClient::new(other).lease_grant(grant).await.unwrap();
        let mut call = Call::begin(&connect(cluster).await, "Lease/LeaseKeepAlive");
        (1..=BURST).for_each(|id| call.send(&pb::LeaseKeepAliveRequest { id }));
        for id in 1..=BURST {
            let response: pb::LeaseKeepAliveResponse = call.receive().await;
            assert_eq!((response.id, response.ttl), (id, if id == BURST { 600 } else { 0 }));
        }
    });
}

#[test]
fn a_burst_of_watches_is_created_and_cancelled() {
    with_member(async |cluster, _| {
        let mut call = Call::begin(&connect(cluster).await, "Watch/Watch");
        (0..BURST).for_each(|n| call.send(&create(&n.to_string())));
        for watch_id in 0..BURST {
            let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
            call.send(&pb::WatchRequest { request_union: Some(cancel) });
        }
        for n in 0..2 * BURST {
            let response: pb::WatchResponse = call.receive().await;
            assert_eq!((response.watch_id, response.created, response.canceled), (n % BURST, n < BURST, n >= BURST));
        }
    });
}

#[test]
fn cancelled_calls_do_not_end_a_watch_on_the_same_connection() {
    with_member(async |cluster, other| {
        let client = connect(cluster).await;
        let watch = watch_key(&client).await;
        // The pause makes the calls and their cancellations arrive together, as they do on an overloaded machine.
        cluster.pause(0);
        for _ in 0..500 {
            let _cancelled_on_drop = Call::begin(&client, "KV/Range");
            tokio::task::yield_now().await;
        }
        cluster.resume(0);
        watch_key(&client).await;
        assert_delivers(watch, &other).await;
    });
}

#[test]
fn a_watch_continues_after_the_client_closes_its_sending_side() {
    with_member(async |cluster, other| {
        let client = connect(cluster).await;
        let mut watch = watch_key(&client).await;
        watch.requests.send_data(Bytes::new(), true).unwrap();
        // After a round trip on the same connection, the server has seen the end of the requests.
        watch_key(&client).await;
        assert_delivers(watch, &other).await;
    });
}

#[test]
fn the_connection_with_most_watch_streams_is_rejected_and_another_is_served() {
    let (cluster, _) = super::redis::one_member(&["--limit-override=etcd.watch_streams_max=22"]);
    runtime().block_on(async {
        let other = channel(&cluster.endpoints()[0]);
        serving(&other).await;
        let (greedy, mut held) = (connect(&cluster).await, Vec::new());
        for _ in 0..20 {
            held.push(watch_key(&greedy).await);
        }
        let rejected = Call::begin(&greedy, "Watch/Watch").response.await.unwrap();
        assert_eq!(rejected.headers()["grpc-status"], "14");
        assert_delivers(watch_key(&connect(&cluster).await).await, &other).await;

        drop(held);
        let (at, used) = (&cluster.endpoints()[0], "triune_limit_used{limit=\"etcd.watch_streams_max\"}");
        until_async("the streams end", || async { metric(at, used).await.filter(|used| *used == 0.0) }).await;
    });
}

/// Runs `test` with a cluster of one member and a client of it.
pub fn with_member(test: impl AsyncFnOnce(&mut Cluster, Channel)) {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    cluster.start_by(0, &[]);
    cluster.launch(0);
    runtime().block_on(async {
        let client = channel(&cluster.endpoints()[0]);
        serving(&client).await;
        tokio::time::timeout(TIMEOUT, test(&mut cluster, client)).await.expect("the test hangs");
    });
}

async fn connect(cluster: &Cluster) -> SendRequest<Bytes> {
    let socket = TcpStream::connect(&cluster.endpoints()[0]).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (client, connection) = h2::client::Builder::new().data_frame_budget(64 << 20).handshake(socket).await.unwrap();
    tokio::spawn(connection);
    client
}

pub fn create(key: &str) -> pb::WatchRequest {
    let request = pb::WatchCreateRequest { key: key.to_owned().into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

async fn watch_key(client: &SendRequest<Bytes>) -> Call {
    let mut call = Call::begin(client, "Watch/Watch");
    call.send(&create("key"));
    assert!(call.receive::<pb::WatchResponse>().await.created);
    call
}

async fn assert_delivers(mut watch: Call, writer: &Channel) {
    let revision = put(writer, "key", b"value").await.unwrap();
    let response: pb::WatchResponse = watch.receive().await;
    assert_eq!(response.events[0].kv.as_ref().unwrap().mod_revision, revision);
}

/// A gRPC call that sends each message in a frame of its own, as Go's client does. tonic would merge them.
struct Call {
    requests: SendStream<Bytes>,
    response: ResponseFuture,
    body: Option<RecvStream>,
    received: BytesMut,
}

impl Call {
    fn begin(client: &SendRequest<Bytes>, method: &str) -> Self {
        let request = hyper::Request::post(format!("http://localhost/etcdserverpb.{method}"));
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        let (response, requests) = client.clone().send_request(request, false).unwrap();
        Self { requests, response, body: None, received: BytesMut::new() }
    }

    fn send(&mut self, message: &impl Message) {
        let mut frame = vec![0];
        frame.put_u32(message.encoded_len().try_into().unwrap());
        message.encode(&mut frame).unwrap();
        self.requests.send_data(frame.into(), false).unwrap();
    }

    async fn receive<M: Message + Default>(&mut self) -> M {
        let len = self.read(5).await.split_off(1).get_u32();
        M::decode(self.read(len as usize).await).unwrap()
    }

    async fn read(&mut self, len: usize) -> BytesMut {
        if self.body.is_none() {
            self.body = Some((&mut self.response).await.unwrap().into_body());
        }
        let body = self.body.as_mut().unwrap();
        while self.received.len() < len {
            let bytes = body.data().await.expect("the server ended the call").unwrap();
            body.flow_control().release_capacity(bytes.len()).unwrap();
            self.received.put(bytes);
        }
        self.received.split_to(len)
    }
}
