//! What gRPC adds to the contract: bad input at each layer, an HTTP/2 proxy, and TLS.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test")]

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore, ServerConfig};
use tonic::body::Body;
use tonic::codec::{Codec as _, EncodeBody};
use tonic_prost::ProstCodec;
use triune_transport::tcp::codec::{HelloKind, Open};
use triune_transport::tcp::{Hello, PeerTls, Security, TcpConfig, TcpTransport, server_name};
use triune_transport::{Channel, Event, EventSink, Lane, NodeId, SendError, Transport, grpc};

const LOCAL: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const CONNECT: &str = "/triune.peer.v1.Peer/Connect";

async fn bind(id: NodeId, change: impl FnOnce(&mut TcpConfig)) -> TcpTransport {
    let mut config = TcpConfig::new(id);
    change(&mut config);
    grpc::bind(config).await.unwrap()
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..30_000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("timed out waiting until {what}");
}

async fn link(from: &TcpTransport, addr: SocketAddr) {
    from.set_peer(LOCAL, addr.to_string());
    until("the link is up", || from.is_connected(LOCAL)).await;
}

/// Also checks that no session has ended.
async fn assert_carries_a_frame(from: &TcpTransport, to: &TcpTransport) {
    from.send(to.local(), Channel::Log, Bytes::from_static(b"frame")).unwrap();
    loop {
        match to.recv().await.unwrap() {
            Event::Up { .. } => {}
            Event::Frame { frame, .. } => return assert_eq!(frame, "frame"),
            other => panic!("{other:?}"),
        }
    }
}

fn faults(end: &TcpTransport, reason: &str) -> u64 {
    end.stats().inbound_faults.get(reason).copied().unwrap_or(0)
}

async fn http2(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> SendRequest<Body> {
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (requests, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    requests
}

/// Makes a call with this body, and returns its `grpc-status`.
async fn call(requests: &mut SendRequest<Body>, path: &str, body: Body) -> String {
    let request = hyper::Request::post(format!("http://member{path}")).header("content-type", "application/grpc");
    let (head, mut body) = requests.send_request(request.body(body).unwrap()).await.unwrap().into_parts();
    assert_eq!(head.headers.get("content-type").unwrap(), "application/grpc");
    let mut fields = head.headers;
    while let Some(Ok(frame)) = std::future::poll_fn(|cx| std::pin::Pin::new(&mut body).poll_frame(cx)).await {
        fields.extend(frame.into_trailers().unwrap_or_default());
    }
    fields.get("grpc-status").unwrap().to_str().unwrap().to_owned()
}

fn message(bytes: impl Into<Bytes>) -> Body {
    let encoder = ProstCodec::<Bytes, Bytes>::default().encoder();
    Body::new(EncodeBody::new_client(encoder, stream::iter([Ok(bytes.into())]), None, None))
}

/// Waits until the other end has closed; a reset is a close as well.
async fn closed(stream: &mut TcpStream) {
    let _reset = stream.read_to_end(&mut Vec::new()).await;
}

#[tokio::test]
async fn garbage_ends_its_own_connection_or_call_and_no_other() {
    let (end, good) = (bind(LOCAL, |_| {}).await, bind(PEER, |_| {}).await);
    link(&good, end.local_addr()).await;

    let plain_hello = Hello::default().encode(HelloKind::Open(Open::Exchange));
    let bad_frames = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &[0xff; 64]].concat();
    for (n, garbage) in (1..).zip([&b"GET / HTTP/1.1\r\nHost: triune\r\n\r\n"[..], &plain_hello, &bad_frames]) {
        let mut stream = TcpStream::connect(end.local_addr()).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        closed(&mut stream).await;
        until("the fault is counted", || faults(&end, "handshake_io") == n).await;
    }

    let mut requests = http2(TcpStream::connect(end.local_addr()).await.unwrap()).await;
    assert_eq!(call(&mut requests, "/etcdserverpb.KV/Range", Body::empty()).await, "12");
    call(&mut requests, CONNECT, Body::new("not a gRPC message".to_owned())).await;
    call(&mut requests, CONNECT, message(vec![0; 1 << 20])).await;
    assert_eq!(faults(&end, "handshake_io"), 5);
    call(&mut requests, CONNECT, message("a valid message without a hello")).await;
    assert_eq!(faults(&end, "handshake_garbage"), 1);

    let hello = Hello { node: NodeId(3), ..Hello::default() };
    let bad_frame = [hello.encode(HelloKind::Open(Open::Link(Lane::Main))), vec![0xff; 64]].concat();
    assert_carries_a_frame(&good, &end).await;
    call(&mut requests, CONNECT, message(bad_frame)).await;
    assert!(matches!(end.recv().await, Some(Event::Up { peer: NodeId(3), .. })));
    assert!(matches!(end.recv().await, Some(Event::Down { peer: NodeId(3), .. })));
    assert_carries_a_frame(&good, &end).await;
    assert_eq!(good.stats().connects, 1);
}

#[tokio::test]
async fn connections_without_a_hello_keep_no_peer_out() {
    let end = bind(LOCAL, |c| c.inbound_max = 1).await;
    let mut idle = http2(TcpStream::connect(end.local_addr()).await.unwrap()).await;
    call(&mut idle, CONNECT, message("a valid message without a hello")).await;
    link(&bind(PEER, |_| {}).await, end.local_addr()).await;
    until("the idle connection is closed", || idle.is_closed()).await;
    assert_eq!(faults(&end, "handshake_evicted"), 1);
}

#[tokio::test]
async fn a_connection_whose_calls_have_ended_is_closed() {
    let end = bind(LOCAL, |c| c.handshake_ms = 1_000).await;
    let mut requests = http2(TcpStream::connect(end.local_addr()).await.unwrap()).await;
    let rejected = Hello { expect: NodeId(9), ..Hello::default() }.encode(HelloKind::Open(Open::Exchange));
    assert_eq!(call(&mut requests, CONNECT, message(rejected)).await, "0");
    until("the connection is closed", || requests.is_closed()).await;
}

/// Forwards the calls of all its clients over one connection to `target`.
async fn proxy(target: SocketAddr) -> SocketAddr {
    let upstream = http2(TcpStream::connect(target).await.unwrap()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let upstream = upstream.clone();
            let forward =
                move |request: hyper::Request<Incoming>| upstream.clone().send_request(request.map(Body::new));
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), hyper::service::service_fn(forward)));
        }
    });
    addr
}

/// Rejects snapshots, and keeps all other events.
#[derive(Default)]
struct NoSnapshots(Mutex<Vec<Event>>);

impl EventSink for NoSnapshots {
    fn deliver(&self, events: &mut Vec<Event>) -> bool {
        let is_snapshot = matches!(events.first(), Some(Event::Frame { channel: Channel::Bulk, .. }));
        if !is_snapshot {
            self.0.lock().unwrap().append(events);
        }
        !is_snapshot
    }
}

#[tokio::test]
async fn behind_a_proxy_a_blocked_snapshot_holds_up_neither_the_log_nor_an_exchange() {
    let sink = Arc::new(NoSnapshots::default());
    let end = bind(LOCAL, |c| (c.sink, c.inbound_max) = (Some(sink.clone() as _), 1)).await;
    let peer = bind(PEER, |c| (c.queue_frames_max, c.stall_ms) = (8, 60_000)).await;
    let proxy = proxy(end.local_addr()).await;
    link(&peer, proxy).await;

    let (chunk, mut rejections) = (Bytes::from(vec![0; 64 << 10]), 0);
    until("the snapshot has filled every buffer", || {
        let is_full = matches!(peer.send(LOCAL, Channel::Bulk, chunk.clone()), Err(SendError::Full(_)));
        rejections = if is_full { rejections + 1 } else { 0 };
        rejections == 100
    })
    .await;
    let entry = Bytes::from(vec![1; 4 << 20]);
    peer.send(LOCAL, Channel::Log, entry.clone()).unwrap();
    let has = |wanted: &dyn Fn(&Event) -> bool| sink.0.lock().unwrap().iter().any(wanted);
    until("the entry arrives", || has(&|event| matches!(event, Event::Frame { frame, .. } if *frame == entry))).await;

    let addr = proxy.to_string();
    let (reply, ()) = tokio::join!(peer.exchange(&addr, "ping".into(), Duration::from_secs(30)), async {
        end.recv_exchange().await.unwrap().reply("pong".into());
    });
    assert_eq!(reply.unwrap(), "pong");
    assert!(!has(&|event| matches!(event, Event::Down { .. })));
    drop(peer);
    until("the session ends", || has(&|event| matches!(event, Event::Down { .. }))).await;
}

/// Members that share one self-signed certificate.
#[derive(Debug)]
struct Members(Arc<ServerConfig>, Arc<ClientConfig>);

impl Members {
    fn new() -> Arc<Self> {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let chain = vec![made.cert.der().clone()];
        let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let mut roots = RootCertStore::empty();
        roots.add(made.cert.der().clone()).unwrap();
        #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
        let ring = Arc::new(rustls::crypto::ring::default_provider());
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone().into(), ring.clone()).build().unwrap();
        let server = ServerConfig::builder_with_provider(ring.clone()).with_safe_default_protocol_versions().unwrap();
        let server =
            server.with_client_cert_verifier(clients).with_single_cert(chain.clone(), key.clone_key()).unwrap();
        let client = ClientConfig::builder_with_provider(ring).with_safe_default_protocol_versions().unwrap();
        let client = client.with_root_certificates(roots).with_client_auth_cert(chain, key).unwrap();
        Arc::new(Self(server.into(), client.into()))
    }
}

impl PeerTls for Members {
    fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0)
    }

    fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.1)
    }

    fn authorize(&self, _: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        Ok(())
    }
}

#[tokio::test]
async fn tls_negotiates_http2_and_admits_only_members() {
    let members = Members::new();
    let end = bind(LOCAL, |c| c.security = Security::Tls(members.clone())).await;
    let peer = bind(PEER, |c| c.security = Security::Tls(members.clone())).await;
    link(&peer, end.local_addr()).await;

    let addr = end.local_addr().to_string();
    for security in [Security::Plain, Security::Tls(Members::new())] {
        let stranger = bind(NodeId(3), |c| c.security = security).await;
        stranger.set_peer(LOCAL, &addr);
        until("the stranger fails", || stranger.peers().iter().all(|status| status.last_error.is_some())).await;
    }
    assert_carries_a_frame(&peer, &end).await;

    let mut config = ClientConfig::clone(&members.1);
    config.alpn_protocols = vec![b"h2".to_vec()];
    let socket = TcpStream::connect(&addr).await.unwrap();
    let session = TlsConnector::from(Arc::new(config)).connect(server_name(&addr).unwrap(), socket).await.unwrap();
    assert_eq!(session.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
}

#[tokio::test]
async fn the_same_certificates_serve_tcp() {
    let security = Security::Tls(Members::new());
    let bind = |id| TcpTransport::bind(TcpConfig { security: security.clone(), ..TcpConfig::new(id) });
    let (end, peer) = (bind(LOCAL).await.unwrap(), bind(PEER).await.unwrap());
    link(&peer, end.local_addr()).await;
    assert_carries_a_frame(&peer, &end).await;
}
