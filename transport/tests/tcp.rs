//! What TCP adds to the contract: bad bytes, wrong peers, slow peers, exchanges, sinks, and reconnection.
//!
//! A raw socket plays the bad peer. Every fault must close the connection that carried it, be counted under its reason,
//! and leave other links unaffected.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic, reason = "a test")]

use std::error::Error;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use triune_transport::tcp::codec::{HELLO_HEADER_BYTES, HelloHeader, HelloKind, Open, encode_header};
use triune_transport::tcp::{
    BindError, DialError, Hello, HelloError, Rejection, Security, TcpConfig, TcpTransport, exchange,
};
use triune_transport::{Channel, ClusterId, Event, EventSink, Lane, LinkSession, NodeId, SendError, Transport};

const LOCAL: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const SECOND: Duration = Duration::from_secs(1);

async fn bind(id: NodeId, change: impl FnOnce(&mut TcpConfig)) -> TcpTransport {
    let mut config = TcpConfig { name: format!("m{}", id.0), seed: id.0, ..TcpConfig::new(id) };
    change(&mut config);
    TcpTransport::bind(config).await.unwrap()
}

fn addr(end: &TcpTransport) -> String {
    end.local_addr().to_string()
}

fn faults(end: &TcpTransport, reason: &str) -> u64 {
    end.stats().inbound_faults.get(reason).copied().unwrap_or(0)
}

/// A raw connection that sent a hello as node `id` and was accepted.
async fn raw_link(to: &TcpTransport, id: NodeId) -> TcpStream {
    let mut stream = TcpStream::connect(to.local_addr()).await.unwrap();
    let hello = Hello { node: id, expect: LOCAL, ..Hello::default() };
    stream.write_all(&hello.encode(HelloKind::Open(Open::Link(Lane::Main)))).await.unwrap();
    assert_eq!(raw_reply(&mut stream).await.unwrap().0, HelloKind::Accepted);
    stream
}

async fn raw_reply(stream: &mut TcpStream) -> Result<(HelloKind, Hello), HelloError> {
    let mut head = [0; HELLO_HEADER_BYTES];
    stream.read_exact(&mut head).await.unwrap();
    let header = HelloHeader::decode(&head)?;
    let mut body = vec![0; header.body_bytes()];
    stream.read_exact(&mut body).await.unwrap();
    header.decode_body(&body)
}

/// Waits until the other end has closed; a reset is a close as well.
async fn closed(stream: &mut TcpStream) {
    let mut rest = Vec::new();
    let _reset = stream.read_to_end(&mut rest).await;
    assert_eq!(rest, b"", "nothing more is sent on a bad connection");
}

fn wire(channel: Channel, payload: &[u8]) -> Vec<u8> {
    [&encode_header(channel, payload)[..], payload].concat()
}

async fn send_until_taken(from: &TcpTransport, to: NodeId, frame: &'static [u8]) {
    while let Err(error) = from.send(to, Channel::Log, Bytes::from_static(frame)) {
        assert!(matches!(error, SendError::NotConnected(_)), "{error}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn next_frame(at: &TcpTransport) -> Bytes {
    loop {
        if let Event::Frame { frame, .. } = at.recv().await.unwrap() {
            return frame;
        }
    }
}

/// Waits until `from` has failed to reach `to`, and returns why.
async fn dial_error(from: &TcpTransport, to: NodeId) -> Arc<dyn Error + Send + Sync> {
    loop {
        let status = from.peers().into_iter().find(|s| s.peer == to).unwrap();
        assert!(!status.connected);
        if let Some(error) = status.last_error {
            return error;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn garbage_closes_its_own_connection_and_no_other() {
    let end = bind(LOCAL, |_| {}).await;
    let good = bind(PEER, |_| {}).await;
    good.set_peer(LOCAL, addr(&end));
    send_until_taken(&good, LOCAL, b"before").await;
    assert_eq!(next_frame(&end).await, "before");

    let mut http = TcpStream::connect(end.local_addr()).await.unwrap();
    http.write_all(b"GET / HTTP/1.1\r\nHost: triune\r\n\r\n").await.unwrap();
    closed(&mut http).await;
    assert_eq!(faults(&end, "handshake_garbage"), 1);

    let mut short = TcpStream::connect(end.local_addr()).await.unwrap();
    short.write_all(b"triune").await.unwrap();
    short.shutdown().await.unwrap();
    closed(&mut short).await;
    assert_eq!(faults(&end, "handshake_truncated"), 1);

    let mut large = Hello::default().encode(HelloKind::Open(Open::Exchange));
    large[12..16].copy_from_slice(&u32::MAX.to_le_bytes());
    let mut stream = TcpStream::connect(end.local_addr()).await.unwrap();
    stream.write_all(&large).await.unwrap();
    closed(&mut stream).await;
    assert_eq!(faults(&end, "handshake_garbage"), 2);

    good.send(LOCAL, Channel::Log, Bytes::from_static(b"after")).unwrap();
    assert!(matches!(end.recv().await, Some(Event::Frame { frame, .. }) if frame == "after"), "no Down in between");
    assert_eq!(good.stats().connects, 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_handshake_is_closed_after_ten_seconds() {
    let end = bind(LOCAL, |_| {}).await;
    let mut slow = TcpStream::connect(end.local_addr()).await.unwrap();
    let begun = Instant::now();
    slow.write_all(b"tri").await.unwrap();
    closed(&mut slow).await;
    assert!((10 * SECOND..11 * SECOND).contains(&begun.elapsed()), "closed after {:?}", begun.elapsed());
    assert_eq!(faults(&end, "handshake_timeout"), 1);
}

#[tokio::test]
async fn a_bad_frame_ends_the_session_after_the_good_ones_before_it() {
    let mut checksum = wire(Channel::Log, b"flipped");
    *checksum.last_mut().unwrap() ^= 1;
    let mut version = wire(Channel::Log, b"x");
    version[4] = 9;
    let mut oversize = wire(Channel::Log, b"");
    oversize[..4].copy_from_slice(&(4097u32).to_le_bytes());
    let cases = [
        ("frame_checksum", checksum),
        ("frame_version", version),
        ("frame_too_large", oversize),
        ("frame_channel", wire(Channel::Bulk, b"on the main lane")),
        ("frame_truncated", wire(Channel::Log, b"cut here")[..15].to_vec()),
    ];
    let end = bind(LOCAL, |c| c.frame_bytes_max = 4096).await;
    for (reason, bad) in cases {
        let mut stream = raw_link(&end, PEER).await;
        stream.write_all(&wire(Channel::Vote, b"good")).await.unwrap();
        stream.write_all(&bad).await.unwrap();
        stream.shutdown().await.unwrap();
        closed(&mut stream).await;
        assert_eq!(faults(&end, reason), 1, "{reason}");
        let Some(Event::Up { session, .. }) = end.recv().await else { panic!("{reason}: no session") };
        assert!(matches!(end.recv().await, Some(Event::Frame { frame, .. }) if frame == "good"), "{reason}");
        assert_eq!(end.recv().await, Some(Event::Down { peer: PEER, lane: Lane::Main, session }), "{reason}");
    }
}

#[tokio::test]
async fn another_cluster_is_rejected_by_name() {
    let end = bind(LOCAL, |c| c.cluster = ClusterId(7)).await;
    let other = bind(PEER, |c| c.cluster = ClusterId(8)).await;
    other.set_peer(LOCAL, addr(&end));
    let error = dial_error(&other, LOCAL).await;
    assert_eq!(error.to_string(), "rejected by m1 (1) of cluster 7: wrong cluster");
    assert!(faults(&end, "wrong_cluster") >= 1);
    assert!(other.stats().dial_failures["wrong_cluster"] >= 1);
    // With the correct cluster ID, it is accepted.
    other.set_cluster(ClusterId(7));
    send_until_taken(&other, LOCAL, b"home").await;
    assert_eq!(next_frame(&end).await, "home");
}

#[tokio::test]
async fn another_disk_at_the_address_is_rejected_by_name() {
    let end = bind(LOCAL, |_| {}).await;
    let dialer = bind(PEER, |_| {}).await;
    dialer.set_peer(NodeId(3), addr(&end));
    let error = dial_error(&dialer, NodeId(3)).await;
    let Some(DialError::Rejected { rejection: Rejection::WrongNode, by }) = error.downcast_ref() else {
        panic!("{error}")
    };
    assert_eq!((by.node, by.name.as_str()), (LOCAL, "m1"));
    let copy = bind(LOCAL, |_| {}).await;
    let mut stream = TcpStream::connect(copy.local_addr()).await.unwrap();
    let hello = Hello { node: LOCAL, ..Hello::default() };
    stream.write_all(&hello.encode(HelloKind::Open(Open::Link(Lane::Main)))).await.unwrap();
    assert_eq!(raw_reply(&mut stream).await.unwrap().0, HelloKind::Rejected(Rejection::SameNode));
}

#[tokio::test]
async fn another_version_is_rejected() {
    let end = bind(LOCAL, |_| {}).await;
    let mut hello = Hello { node: PEER, ..Hello::default() }.encode(HelloKind::Open(Open::Link(Lane::Main)));
    // The low byte of the version.
    hello[8] += 1;
    let mut stream = TcpStream::connect(end.local_addr()).await.unwrap();
    stream.write_all(&hello).await.unwrap();
    assert_eq!(raw_reply(&mut stream).await.unwrap().0, HelloKind::Rejected(Rejection::BadVersion));
    closed(&mut stream).await;
    assert_eq!(faults(&end, "bad_version"), 1);
}

#[tokio::test]
async fn a_link_waits_for_bootstrap_when_a_cluster_is_required() {
    let end = bind(LOCAL, |c| (c.cluster, c.require_cluster) = (ClusterId(7), true)).await;
    let blank = bind(PEER, |_| {}).await;
    blank.set_peer(LOCAL, addr(&end));
    let error = dial_error(&blank, LOCAL).await;
    assert!(
        matches!(error.downcast_ref(), Some(DialError::Rejected { rejection: Rejection::NoCluster, .. })),
        "{error}"
    );
    blank.set_cluster(ClusterId(7));
    send_until_taken(&blank, LOCAL, b"formed").await;
    assert_eq!(next_frame(&end).await, "formed");
    assert_eq!(end.peer_hello(PEER).map(|h| (h.name, h.cluster)), Some(("m2".into(), ClusterId(7))));
}

#[tokio::test]
async fn a_taken_port_is_named() {
    let end = bind(LOCAL, |_| {}).await;
    let taken = end.local_addr();
    let again = TcpTransport::bind(TcpConfig { listen: taken, ..TcpConfig::new(PEER) }).await;
    let Err(error @ BindError::InUse { addr }) = again else { panic!("bound twice") };
    assert_eq!(addr, taken);
    assert_eq!(
        error.to_string(),
        format!("peer address {taken} is in use: stop the process that listens on it, or choose another port")
    );
}

#[tokio::test]
async fn an_exchange_returns_one_reply() {
    let end = bind(LOCAL, |c| c.cluster = ClusterId(7)).await;
    let at = addr(&end);
    let ask = |cluster| Hello { cluster: ClusterId(cluster), payload: Bytes::from_static(b"who?"), ..Hello::default() };
    let (unformed, formed) = (ask(0), ask(7));
    let (answer, ()) = tokio::join!(exchange(&at, &Security::Plain, &unformed, 10 * SECOND), async {
        let question = end.recv_exchange().await.unwrap();
        assert_eq!(question.request, "who?");
        question.reply(Bytes::from_static(b"a member"));
    });
    let answer = answer.unwrap();
    assert_eq!((answer.node, answer.cluster, &answer.payload[..]), (LOCAL, ClusterId(7), &b"a member"[..]));

    let wrong = exchange(&at, &Security::Plain, &ask(8), 10 * SECOND).await;
    assert!(matches!(wrong, Err(DialError::Rejected { rejection: Rejection::WrongCluster, .. })), "{wrong:?}");
    let (dropped, ()) = tokio::join!(exchange(&at, &Security::Plain, &formed, 10 * SECOND), async {
        drop(end.recv_exchange().await.unwrap());
    });
    assert!(matches!(dropped, Err(DialError::Rejected { rejection: Rejection::Busy, .. })), "{dropped:?}");
    let large = Hello { payload: Bytes::from(vec![0; (64 << 10) + 1]), ..Hello::default() };
    assert!(matches!(exchange(&at, &Security::Plain, &large, SECOND).await, Err(DialError::TooLarge)));

    end.shutdown(0).await;
    assert!(end.recv_exchange().await.is_none(), "the acceptor has gone");
    assert!(matches!(exchange(&at, &Security::Plain, &ask(0), 10 * SECOND).await, Err(DialError::Connect(_))));
}

#[tokio::test]
async fn an_exchange_fails_on_a_garbage_reply() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap().to_string();
    let hello = Hello::default();
    let (answer, ()) = tokio::join!(exchange(&at, &Security::Plain, &hello, 10 * SECOND), async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        let _ = stream.read(&mut [0; 512]).await;
    });
    assert!(matches!(answer, Err(DialError::Hello(HelloError::Magic))), "{answer:?}");
}

#[tokio::test]
async fn a_connection_beyond_the_limit_is_closed_immediately() {
    let end = bind(LOCAL, |c| c.inbound_max = 1).await;
    let first = raw_link(&end, PEER).await;
    let mut second = TcpStream::connect(end.local_addr()).await.unwrap();
    closed(&mut second).await;
    assert_eq!(faults(&end, "too_many_connections"), 1);
    assert!(matches!(end.recv().await, Some(Event::Up { .. })));
    drop(first);
    assert!(matches!(end.recv().await, Some(Event::Down { .. })), "the first was untouched until it left");
}

#[tokio::test]
async fn silent_connections_keep_no_peer_out() {
    let end = bind(LOCAL, |c| c.inbound_max = 4).await;
    let mut silent = Vec::new();
    for _ in 0..4 {
        silent.push(TcpStream::connect(end.local_addr()).await.unwrap());
    }
    let peer = bind(PEER, |_| {}).await;
    peer.set_peer(LOCAL, addr(&end));
    send_until_taken(&peer, LOCAL, b"through").await;
    assert_eq!(next_frame(&end).await, "through");
    closed(&mut silent[0]).await;
    assert!(faults(&end, "handshake_evicted") >= 1);
    // Further idle connections evict each other, never the link.
    for _ in 0..8 {
        silent.push(TcpStream::connect(end.local_addr()).await.unwrap());
    }
    closed(&mut silent[8]).await;
    peer.send(LOCAL, Channel::Log, Bytes::from_static(b"still")).unwrap();
    assert!(matches!(end.recv().await, Some(Event::Frame { frame, .. }) if frame == "still"), "no Down in between");
    assert_eq!(faults(&end, "too_many_connections"), 0);
}

/// Ends a link from a peer at `peer_addr`, and returns the transport once it has reported that.
async fn lose_link(peer_addr: String) -> TcpTransport {
    let end = bind(LOCAL, |_| {}).await;
    end.set_peer(PEER, peer_addr);
    drop(raw_link(&end, PEER).await);
    assert!(matches!(end.recv().await, Some(Event::Up { .. })));
    assert!(matches!(end.recv().await, Some(Event::Down { .. })));
    end
}

#[tokio::test]
async fn a_lost_link_and_a_refused_connection_hint_at_a_crash() {
    // Bound, so that no other test gets the port, but not listening.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let end = lose_link(socket.local_addr().unwrap().to_string()).await;
    assert_eq!(end.recv().await, Some(Event::CrashHint { peer: PEER }));
}

#[tokio::test]
async fn a_proxy_without_a_process_behind_it_hints_at_a_crash() {
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let end = lose_link(proxy.local_addr().unwrap().to_string()).await;
    let close_all = async {
        loop {
            drop(proxy.accept().await);
        }
    };
    tokio::select! {
        event = end.recv() => assert_eq!(event, Some(Event::CrashHint { peer: PEER })),
        () = close_all => {}
    }
}

#[tokio::test]
async fn a_lost_link_of_a_peer_that_answers_is_no_hint() {
    let peer = bind(PEER, |_| {}).await;
    let end = lose_link(addr(&peer)).await;
    peer.recv_exchange().await.unwrap().reply(Bytes::new());
    assert!(tokio::time::timeout(SECOND / 10, end.recv()).await.is_err());
}

#[tokio::test]
async fn a_newer_connection_of_a_peer_replaces_the_older() {
    let end = bind(LOCAL, |_| {}).await;
    let mut older = raw_link(&end, PEER).await;
    let up = |session| Some(Event::Up { peer: PEER, lane: Lane::Main, session: LinkSession(session) });
    assert_eq!(end.recv().await, up(1));
    let _newer = raw_link(&end, PEER).await;
    closed(&mut older).await;
    assert_eq!(end.recv().await, Some(Event::Down { peer: PEER, lane: Lane::Main, session: LinkSession(1) }));
    assert_eq!(end.recv().await, up(2));
}

#[tokio::test]
async fn a_peer_that_restarts_is_found_again() {
    let first = bind(LOCAL, |_| {}).await;
    let listen = first.local_addr();
    let dialer = bind(PEER, |_| {}).await;
    dialer.set_peer(LOCAL, "localhost:".to_owned() + &listen.port().to_string());
    send_until_taken(&dialer, LOCAL, b"one").await;
    assert_eq!(next_frame(&first).await, "one");
    first.shutdown(0).await;
    drop(first);
    let second = bind(LOCAL, |c| c.listen = listen).await;
    while dialer.stats().connects < 2 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    send_until_taken(&dialer, LOCAL, b"two").await;
    assert_eq!(next_frame(&second).await, "two");
}

#[tokio::test]
async fn a_peer_that_stops_reading_is_redialled() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let accept = async || {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert_eq!(raw_reply(&mut stream).await.unwrap().0, HelloKind::Open(Open::Link(Lane::Main)));
        let hello = Hello { node: LOCAL, ..Hello::default() };
        stream.write_all(&hello.encode(HelloKind::Accepted)).await.unwrap();
        stream
    };
    let dialer = bind(PEER, |c| c.stall_ms = 100).await;
    dialer.set_peer(LOCAL, listener.local_addr().unwrap().to_string());
    let deaf = accept().await;
    let frame = Bytes::from(vec![0; 256 << 10]);
    let mut taken = 0;
    loop {
        match dialer.send(LOCAL, Channel::Log, frame.clone()) {
            Ok(()) => taken += 1,
            Err(SendError::NotConnected(_)) if taken > 0 => break,
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
    let _anew = accept().await;
    assert!(dialer.stats().frames_dropped > 0, "what waited for the deaf peer is dropped, and counted");
    drop(deaf);
}

#[tokio::test]
async fn a_dropped_end_cuts_its_links() {
    let end = bind(LOCAL, |_| {}).await;
    let dialer = bind(PEER, |_| {}).await;
    dialer.set_peer(LOCAL, addr(&end));
    assert!(matches!(end.recv().await, Some(Event::Up { .. })));
    drop(dialer);
    assert!(matches!(end.recv().await, Some(Event::Down { .. })));
}

/// Holds at most one batch until it is emptied.
#[derive(Default)]
struct Small {
    held: Mutex<Vec<Event>>,
    rejections: AtomicUsize,
}

impl EventSink for Small {
    fn deliver(&self, events: &mut Vec<Event>) -> bool {
        let mut held = self.held.lock().unwrap();
        if !held.is_empty() {
            self.rejections.fetch_add(1, Ordering::Relaxed);
            return false;
        }
        held.append(events);
        true
    }
}

#[tokio::test]
async fn a_full_sink_is_retried_after_resume_and_misses_nothing() {
    const FRAMES: u64 = 5_000;
    let sink = Arc::new(Small::default());
    let end = bind(LOCAL, |c| c.sink = Some(Arc::clone(&sink) as Arc<dyn EventSink>)).await;
    let mut stream = raw_link(&end, PEER).await;
    let writer = tokio::spawn(async move {
        for n in 0..FRAMES {
            stream.write_all(&wire(Channel::Log, &n.to_le_bytes())).await.unwrap();
        }
        stream
    });
    // The sink holds `Up`, so it rejects the first frames.
    while sink.rejections.load(Ordering::Relaxed) == 0 {
        tokio::task::yield_now().await;
    }
    let mut next = 0;
    while next < FRAMES {
        for event in std::mem::take(&mut *sink.held.lock().unwrap()) {
            if let Event::Frame { frame, .. } = event {
                assert_eq!(frame[..], next.to_le_bytes());
                next += 1;
            }
        }
        end.resume();
        tokio::task::yield_now().await;
    }
    drop(writer.await.unwrap());
    let rejections = sink.rejections.load(Ordering::Relaxed) as u64;
    assert_eq!(end.stats().inbox_stalls, rejections);
    assert_eq!(end.stats().frames_received, FRAMES);
}

#[tokio::test]
async fn frames_may_be_sent_from_a_thread_without_a_runtime() {
    let end = bind(LOCAL, |_| {}).await;
    let dialer = Arc::new(bind(PEER, |_| {}).await);
    let (sender, at) = (Arc::clone(&dialer), addr(&end));
    let thread = std::thread::spawn(move || {
        sender.set_peer(LOCAL, at);
        while sender.send(LOCAL, Channel::Forward, Bytes::from_static(b"from a thread")).is_err() {
            std::thread::yield_now();
        }
    });
    assert_eq!(next_frame(&end).await, "from a thread");
    thread.join().unwrap();
}

/// Small frames find the writer idle or busy, large ones never go straight to the socket, and the receiver lets the
/// socket fill up. Frames stay in order, whichever thread writes them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_written_by_their_sender_keep_their_place_among_the_others() {
    const FRAMES: u32 = 20_000;
    let receiver = bind(PEER, |_| {}).await;
    let sender = Arc::new(bind(LOCAL, |_| {}).await);
    sender.set_peer(PEER, addr(&receiver));
    let lengths = [4, 90, 3_000, 4, 17 << 10, 4, 40 << 10, 200];
    let sending = {
        let sender = Arc::clone(&sender);
        std::thread::spawn(move || {
            for number in 0..FRAMES {
                let mut frame = vec![0; lengths[number as usize % lengths.len()]];
                frame[..4].copy_from_slice(&number.to_le_bytes());
                let mut frame = Bytes::from(frame);
                while let Err(rejected) = sender.send(PEER, Channel::Log, frame) {
                    frame = rejected.into_frame();
                    std::thread::yield_now();
                }
            }
        })
    };
    for number in 0..FRAMES {
        let frame = next_frame(&receiver).await;
        assert_eq!(frame.len(), lengths[number as usize % lengths.len()]);
        assert_eq!(frame[..4], number.to_le_bytes());
        if number % 5_000 == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    sending.join().unwrap();
    // The last batch is counted once the socket has taken it, and by then the receiver may have read it.
    sender.shutdown(10_000).await;
    let stats = sender.stats();
    assert_eq!((stats.frames_sent, stats.frames_dropped), (u64::from(FRAMES), 0));
}

#[tokio::test]
async fn an_oversized_frame_is_counted_and_the_next_frame_arrives() {
    let (sender, receiver) = (bind(LOCAL, |config| config.frame_bytes_max = 16).await, bind(PEER, |_| ()).await);
    sender.set_peer(PEER, addr(&receiver));
    send_until_taken(&sender, PEER, b"before").await;
    assert!(matches!(sender.send(PEER, Channel::Log, vec![0; 17].into()), Err(SendError::TooLarge(_))));
    send_until_taken(&sender, PEER, b"after").await;
    assert_eq!([next_frame(&receiver).await, next_frame(&receiver).await], ["before", "after"]);
    assert_eq!(sender.stats().sends_too_large, 1);
}
