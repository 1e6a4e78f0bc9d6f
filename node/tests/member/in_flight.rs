//! How many round trips between members a client waits for, and the order of writes that are in flight together.

use std::ops::ControlFlow::Break;

use triune_cache::internal::partition::Ownership;
use triune_cache::testing::hosting::DurableCall;
use triune_cache::testing::server::{Client, Clock, Effect, Flow, Input, Reading, Server, Settings};
use triune_consensus::{MachineInput, ReadMode};
use triune_member::api::{self, Call, FIRST_GROUP, Request, RequestError, RequestId};
use triune_member::{ProtocolKind, Protocols};
use triune_transport::{Channel, Nanos};

use super::kit::*;
use crate::typed::Reply;

const ROUND_TRIP: Nanos = Nanos::from_millis(10);

struct Now(Nanos);

impl Clock for Now {
    fn read(&self) -> Reading {
        Reading { now: self.0, ..Reading::default() }
    }
}

/// A cluster of distant members, in which each has opened its session.
fn distant(protocols: Protocols) -> Cluster {
    let mut limits = Limits::default();
    limits.stores.cache.turn_budget = triune_cache::internal::Budget(20_000_000);
    let mut c = Cluster::with_protocols(3, limits, LONG_LOG, protocols);
    c.latency = Nanos(ROUND_TRIP.0 / 2);
    c.settle();
    for n in 0..3 {
        c.call(n, put("k", "v")).unwrap();
    }
    c.run_for(Nanos::from_millis(50));
    c
}

/// Sends `input` to a Redis server at member `n`, in chunks as from a socket. Returns the output, and the number of
/// round trips until it was complete.
fn run_pipeline(c: &mut Cluster, n: usize, input: &str) -> (String, u64) {
    // The server only needs to know of some leader. Its requests go to member `n`, whatever that member's role is.
    let node = c.nodes[n].id;
    let mut server = Server::new(Settings { node, ..Settings::default() }, &Now(c.now));
    let ownership = Ownership { leader_number: 1, ..Ownership::default() };
    server.step(&Now(c.now), Input::Ownership(FIRST_GROUP, Box::new(ownership)));
    server.step(&Now(c.now), Input::Leader(FIRST_GROUP, Some(node), 1));
    let conn = server.connect(Client::default());

    let input = format!("SELECT 8\r\n{input}");
    let mut pieces = input.as_bytes().chunks(64 << 10);
    let (began, mut output, mut effects) = (c.now, Vec::new(), Vec::new());
    loop {
        let mut bytes = Vec::new();
        let flow = server.take_output(conn, &mut bytes);
        output.extend(bytes);
        let piece = match flow {
            Flow::Open => pieces.next(),
            Flow::Resume => Some(&[][..]),
            _ => None,
        };
        if let Some(piece) = piece {
            server.receive(&Now(c.now), conn, piece);
            continue;
        }

        server.take_effects(&mut effects);
        let request = effects.drain(..).find_map(|effect| match effect {
            Effect::Durable(number, group, request) => Some((number, DurableCall::new(group, request, 0, true))),
            _ => None,
        });
        let Some((number, (durable, call))) = request else { break };
        let Ok(Reply::Cache(reply)) = c.call(n, call) else { panic!("a request was rejected") };
        let Break(result) = durable.answered(Ok(api::Reply::of(reply))) else { panic!("a read needs the log") };
        server.step(&Now(c.now), Input::Durable(number, result));
    }
    let output = String::from_utf8(output).unwrap();
    (output.strip_prefix("+OK\r\n").unwrap().to_owned(), c.now.since(began).0.div_ceil(ROUND_TRIP.0))
}

#[test]
fn a_long_redis_pipeline_takes_few_round_trips() {
    let each = |count: usize, line: &dyn Fn(usize) -> String| (1..=count).map(line).collect::<String>();
    let value = "v".repeat(1_000);
    let large_set = |_| format!("*3\r\n$3\r\nSET\r\n$5\r\nlarge\r\n$102400\r\n{}\r\n", "v".repeat(102_400));
    let mut c = distant(Protocols::default());
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());

    // At a follower, each write first travels to the leader, and its commit comes back.
    for (n, round_trips_each) in [(leader, 1), (follower, 2)] {
        let transactions = each(20, &|_| format!("MULTI\r\nINCR n{n}\r\nGET none\r\nEXEC\r\n"));
        let results = each(20, &|i| format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:{i}\r\n$-1\r\n"));
        let cases = [
            (transactions, results, 1),
            (each(1_000, &|i| format!("SET k{i} {value}\r\n")), "+OK\r\n".repeat(1_000), 2),
            (each(1_000, &|i| format!("GET k{i}\r\n")), format!("$1000\r\n{value}\r\n").repeat(1_000), 1),
            (each(10_000, &|i| format!("SET small{i} {:085}\r\n", 0)), "+OK\r\n".repeat(10_000), 3),
            (each(20, &large_set), "+OK\r\n".repeat(20), 3),
        ];
        for (input, replies, requests) in cases {
            let (output, round_trips) = run_pipeline(&mut c, n, &input);
            assert!(output == replies, "wrong replies to {}", &input[..10]);
            let expected = if input.starts_with("GET") { requests } else { requests * round_trips_each };
            assert_eq!(round_trips, expected, "member {n}: {}", &input[..10]);
        }
    }
}

#[test]
fn only_the_cache_reads_under_the_lease_and_a_follower_takes_one_round_trip() {
    for kind in ProtocolKind::ALL {
        let mut c = distant(kind.into());
        c.read_mode = ReadMode::LeaseOnRequest;
        (0..3).for_each(|n| c.stop(n));
        (0..3).for_each(|n| c.start(n));
        c.settle();
        c.run_for(Nanos::from_secs(1));
        let (leader, follower) = (c.leader().unwrap(), c.a_follower());

        let cache_reads = [leader, leader, follower].map(|n| run_pipeline(&mut c, n, "GET k\r\n").1);
        assert_eq!(cache_reads, [1, 0, 1], "{kind:?}: the first read requests the lease");
        for n in [leader, follower] {
            let began = c.now;
            c.call(n, get("k")).unwrap();
            assert_eq!(c.now.since(began), ROUND_TRIP, "{kind:?}, member {n}");
        }
    }
}

#[test]
fn a_follower_serves_reads_although_each_response_comes_after_a_retransmission() {
    for kind in ProtocolKind::ALL {
        let mut c = distant(kind.into());
        c.latency = Nanos::from_millis(200);
        let began = c.now;
        let follower = c.a_follower();
        assert!(c.call(follower, get("k")).is_ok(), "{kind:?}");
        assert_eq!(c.now.since(began), Nanos::from_millis(400), "{kind:?}");
    }
}

#[test]
fn a_read_does_not_wait_for_the_round_before_it() {
    for kind in ProtocolKind::ALL {
        let mut c = distant(kind.into());
        for n in [c.leader().unwrap(), c.a_follower()] {
            // A read each millisecond waits at most 2 ms for the leader's round, or for the follower's request.
            let wait_max = ROUND_TRIP.as_millis() + 2;
            let frames_before = c.sent(n, Channel::Heartbeat);
            let mut reads = Vec::new();
            for ms in 0..60 {
                reads.push(c.ask(n, get("k")));
                if let Some(due) = (ms as u64).checked_sub(wait_max) {
                    assert!(c.nodes[n].answers.contains_key(&reads[due as usize]), "{kind:?}: read {due} at {n}");
                }
                c.run_for(Nanos::from_millis(1));
            }
            let frames = c.sent(n, Channel::Heartbeat) - frames_before;
            // A round takes two frames of either member, so a round for each read would take 120.
            assert!(frames < 80, "{kind:?}: the reads share no rounds: {frames} frames");
            c.run_for(Nanos::from_millis(50));
        }
    }
}

fn put_after(previous: RequestId, value: &str) -> Call {
    let Call::Write { group, ops } = put("k", value) else { unreachable!() };
    Call::WriteAfter { previous, group, ops }
}

/// Makes two writes at a follower, and loses the first in transit to the leader.
fn lose_the_first_of_two(c: &mut Cluster) -> (usize, [RequestId; 2]) {
    let n = c.a_follower();
    c.mute = Some(Channel::Forward);
    let first = c.ask(n, put("k", "first"));
    c.mute = None;
    (n, [first, c.ask(n, put_after(first, "second"))])
}

#[test]
fn writes_that_follow_each_other_share_one_round_trip() {
    let mut c = distant(Protocols::default());
    let (n, began) = (c.leader().unwrap(), c.now);
    let mut last = c.ask(n, put("k", "0"));
    for value in 1..5 {
        last = c.ask(n, put_after(last, &value.to_string()));
    }
    c.answer(n, last).1.unwrap();
    assert_eq!(c.now.since(began), ROUND_TRIP);
    assert_eq!(value_of(c.call(n, get("k"))), Some("4".into()));
    assert_eq!(c.call(n, put_after(last, "late")), Err(RequestError::Busy));
}

#[test]
fn a_write_does_not_overtake_a_lost_predecessor() {
    for kills_leader in [false, true] {
        let mut c = distant(Protocols::default());
        let (n, writes) = lose_the_first_of_two(&mut c);
        let began = c.now;
        c.run_for(Nanos(ROUND_TRIP.0 * 5 / 2));
        assert_eq!(value_of(c.call(n, get("k"))).as_deref(), Some("v"));
        if kills_leader {
            c.stop(c.leader().unwrap());
        }
        for id in writes {
            c.answer(n, id).1.unwrap();
        }
        assert!(kills_leader || c.now.since(began) < Nanos::from_millis(200), "the loss was noticed late");
        assert_eq!(value_of(c.call(n, get("k"))), Some("second".into()));
        c.check_digests();
    }
}

#[test]
fn a_write_is_abandoned_with_its_predecessor() {
    let mut c = distant(Protocols::default());
    let (n, [first, second]) = lose_the_first_of_two(&mut c);
    c.step(n, MachineInput::Request(Request::Cancel(first)));
    assert_eq!(c.answer(n, second).1, Err(RequestError::Unknown));
    c.run_for(Nanos::from_secs(2));
    assert_eq!(value_of(c.call(n, get("k"))), Some("v".into()));
}
