//! The pull rule: a candidate with an older log gets the newer one from a voter that rejects it, and the partial
//! partitions of Omni-Paxos (EuroSys 2023, 2) heal within four election timeouts.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
#![cfg(all(feature = "raft", feature = "check"))]

use crate::common;
use crate::pump;

use common::Notification;
use triune_consensus::raft::{AppendOutcome, Raft, RaftMsg};
use triune_consensus::{Config, Entry, EntryKind, Epoch, Index, Input, Position, Role};
use triune_transport::{LinkSession, Nanos, NodeId};

type Pump = pump::Pump<Raft>;

/// Timers drawn by this seed.
fn seeded(size: u64, seed: u64, tune: impl Fn(&mut Config)) -> Pump {
    let mut pump = Pump::new(0);
    let seeded = |cfg: &mut Config| {
        cfg.boot += seed << 20;
        tune(cfg);
    };
    (1..=size).for_each(|id| pump.add(id, Some(common::voters(1..=size)), seeded));
    pump
}

fn cut(pump: &mut Pump, a: u64, b: u64) {
    pump.cut.extend([(NodeId(a), NodeId(b)), (NodeId(b), NodeId(a))]);
}

/// Only the links of `centre` are left, and not those to `but`.
fn star(pump: &mut Pump, centre: u64, but: Option<u64>) {
    let ids: Vec<u64> = pump.nodes.keys().map(|id| id.0).collect();
    for (n, a) in ids.iter().enumerate() {
        for b in &ids[n + 1..] {
            let kept = [*a, *b].contains(&centre) && !but.is_some_and(|but| [*a, *b].contains(&but));
            if !kept {
                cut(pump, *a, *b);
            }
        }
    }
}

fn put(pump: &mut Pump, leader: NodeId, values: std::ops::RangeInclusive<u64>) {
    for value in values {
        pump.put(leader, 0, value);
        pump.settle();
    }
}

/// Whether a write commits within four maximum election timeouts.
fn recovers(pump: &mut Pump) -> bool {
    let begun = pump.now;
    let longest = pump.nodes[&NodeId(1)].cfg.election_max;
    while pump.now.since(begun) <= Nanos(longest.0 * 4) {
        pump.pass(Nanos::from_millis(50));
        let up = pump.nodes.values().filter(|node| node.is_up()).map(|node| node.id());
        let leaders: Vec<NodeId> = up.filter(|id| pump.role(*id) == Role::Leader).collect();
        for leader in leaders {
            pump.put(leader, 1, 9);
            pump.settle();
            let view = pump.view(leader);
            if view.role == Role::Leader && view.commit == view.last.index {
                return true;
            }
        }
    }
    false
}

/// The leader loses its quorum; one other replica is connected to all.
#[test]
fn quorum_loss_heals_within_four_timeouts() {
    for seed in 0..60 {
        let mut pump = seeded(5, seed, |_| {});
        let leader = pump.elect_this(3);
        put(&mut pump, leader, 1..=5);
        star(&mut pump, 1, None);
        assert!(recovers(&mut pump), "seed {seed}");
        assert_eq!(pump.leader(), Some(NodeId(1)));
    }
}

/// The only quorum-connected replica has an older log than its peers, so it gets no votes, and no other replica can
/// win.
#[test]
fn the_constrained_topology_heals_within_four_timeouts() {
    for seed in 0..60 {
        let small = |cfg: &mut Config| (cfg.append_bytes_max, cfg.cache_bytes_max) = (200 << (seed % 4), 0);
        let mut pump = seeded(5, seed, small);
        let leader = pump.elect_this(3);
        put(&mut pump, leader, 1..=2);
        cut(&mut pump, 1, 3);
        put(&mut pump, leader, 3..=20);
        assert!(pump.view(NodeId(1)).last < pump.view(NodeId(2)).last);
        star(&mut pump, 1, Some(3));
        assert!(recovers(&mut pump), "seed {seed}");
        assert_eq!(pump.leader(), Some(NodeId(1)));
        assert_eq!(pump.nodes[&NodeId(1)].machine.values[0], 20, "what was committed is there");
    }
}

/// Three replicas in a chain. The leader at one end is not deposed by the other end.
#[test]
fn a_chain_stays_with_its_leader() {
    for seed in 0..60 {
        let mut pump = seeded(3, seed, |_| {});
        let leader = pump.elect_this(3);
        put(&mut pump, leader, 1..=5);
        cut(&mut pump, 1, 3);
        assert!(recovers(&mut pump), "seed {seed}");
        pump.pass(Nanos::from_secs(20));
        assert_eq!(pump.leader(), Some(leader));
    }
}

/// The same, where the leader in the middle died and the ends cannot reach each other, one behind the other.
#[test]
fn a_chain_whose_middle_comes_back_elects_it_with_the_log_of_an_end() {
    for seed in 0..60 {
        let mut pump = seeded(3, seed, |_| {});
        let leader = pump.elect_this(3);
        pump.isolate(NodeId(2));
        put(&mut pump, leader, 1..=5);
        pump.crash(leader, 0);
        pump.cut.clear();
        cut(&mut pump, 1, 3);
        assert!(recovers(&mut pump), "seed {seed}: 1 holds all, 2 is the only one it reaches");
    }
}

fn entries(first: u64, terms: &[u64]) -> Vec<Entry> {
    let entry = |(term, index): (&u64, u64)| Entry {
        position: Position::new(*term, index),
        kind: EntryKind::Command as u8,
        head: common::put(index, *term),
        ..Entry::default()
    };
    terms.iter().zip(first..).map(entry).collect()
}

fn inject(pump: &mut Pump, from: u64, to: u64, msg: RaftMsg) {
    pump.step(NodeId(to), Input::Message { from: NodeId(from), link: LinkSession(1), msg });
}

fn suffix(term: u64, prev: Position, terms: &[u64]) -> RaftMsg {
    let entries = entries(prev.index.0 + 1, terms);
    let last = entries.last().map_or(prev, |entry| entry.position);
    RaftMsg::Suffix { term: Epoch(term), last, ctx: 0, prev, entries }
}

fn append(term: u64, prev: Position, terms: &[u64]) -> RaftMsg {
    let entries = entries(prev.index.0 + 1, terms);
    RaftMsg::Append { term: Epoch(term), prev, commit: Index::ZERO, matched: Index::ZERO, entries }
}

/// A follower of three whose leader, 2, has long been silent, with entries of these terms.
fn leaderless_follower(terms: &[u64]) -> Pump {
    let mut pump = Pump::new(3);
    let term = *terms.last().unwrap();
    inject(&mut pump, 2, 1, append(term, Position::ZERO, terms));
    pump.finish_io(NodeId(1));
    pump.net.clear();
    pump.isolate(NodeId(1));
    pump.pass(Nanos::from_secs(3));
    pump.cut.clear();
    pump
}

#[test]
fn pulled_entries_count_in_a_campaign_but_are_not_acknowledged() {
    let mut pump = leaderless_follower(&[1, 1]);
    inject(&mut pump, 3, 1, suffix(4, Position::new(1, 2), &[3, 4]));
    let sent = |pump: &mut Pump| std::mem::take(&mut pump.net).into_iter().map(|flying| flying.msg).collect::<Vec<_>>();
    while pump.finish_io(NodeId(1)) {}
    assert!(!sent(&mut pump).iter().any(|msg| matches!(msg, RaftMsg::AppendReply { .. })));
    assert_eq!(pump.view(NodeId(1)).last, Position::new(4, 4), "terms unchanged");
    pump.step(NodeId(1), Input::Timeout);
    while pump.finish_io(NodeId(1)) {}
    let campaign = RaftMsg::PreVote { term: Epoch(5), last: Position::new(4, 4) };
    assert!(sent(&mut pump).contains(&campaign), "immediately, in a new term");
}

/// A candidate sends its request and its entries on different channels, so either may arrive first.
#[test]
fn a_replica_that_pulls_from_a_candidate_and_votes_for_it_does_not_depose_it() {
    let vote = RaftMsg::Vote { term: Epoch(2), last: Position::new(1, 3), transfer: false };
    let piece = suffix(2, Position::new(1, 2), &[1]);
    for messages in [[vote.clone(), piece.clone()], [piece, vote]] {
        let mut pump = leaderless_follower(&[1, 1]);
        for msg in messages {
            inject(&mut pump, 3, 1, msg);
            pump.step(NodeId(1), Input::Timeout);
        }
        inject(&mut pump, 3, 1, RaftMsg::PreVoteReply { term: Epoch(3), granted: true });
        let view = pump.view(NodeId(1));
        assert_eq!((view.role, view.epoch, view.last), (Role::Follower, Epoch(2), Position::new(1, 3)));
    }
}

/// A rival that has pulled campaigns immediately, while the votes for the other candidate still wait for disks.
#[test]
fn a_voter_gives_its_candidate_time_to_win_before_it_supports_a_rival() {
    let last = Position::new(1, 2);
    let grants_pre_vote = |pump: &mut Pump, to: u64| {
        pump.net.clear();
        inject(pump, to, 1, RaftMsg::PreVote { term: Epoch(3), last });
        pump.finish_all_io(NodeId(1));
        pump.net.iter().any(|flying| matches!(flying.msg, RaftMsg::PreVoteReply { granted: true, .. }))
    };
    let mut pump = leaderless_follower(&[1, 1]);
    inject(&mut pump, 3, 1, RaftMsg::Vote { term: Epoch(2), last, transfer: false });
    assert!(!grants_pre_vote(&mut pump, 2), "the rival waits");
    assert!(grants_pre_vote(&mut pump, 3), "the candidate itself may try again");

    let grace = Nanos(pump.nodes[&NodeId(1)].cfg.election_min.0 / 4);
    pump.now = pump.now.after(grace);
    assert!(grants_pre_vote(&mut pump, 2), "the candidate has had its time");
}

#[test]
fn an_older_log_is_not_pulled() {
    let mut pump = leaderless_follower(&[2, 2, 2]);
    inject(&mut pump, 3, 1, suffix(2, Position::ZERO, &[1, 1, 1, 1]));
    inject(&mut pump, 3, 1, suffix(2, Position::new(2, 1), &[2]));
    assert_eq!(pump.view(NodeId(1)).last, Position::new(2, 3));
}

/// Entries acknowledged in a term are truncated only in a later term.
#[test]
fn a_pull_that_cuts_goes_to_a_new_term() {
    for terms in [[3, 3, 3], [1, 3, 3]] {
        let mut pump = leaderless_follower(&[1, 2]);
        inject(&mut pump, 3, 1, suffix(4, Position::ZERO, &terms));
        let view = pump.view(NodeId(1));
        assert_eq!((view.last, view.epoch), (Position::new(3, 3), Epoch(5)));
    }
    let mut pump = leaderless_follower(&[1, 2]);
    inject(&mut pump, 3, 1, suffix(2, Position::new(2, 2), &[2]));
    assert_eq!(pump.view(NodeId(1)).epoch, Epoch(2), "what only adds does not");
}

#[test]
fn a_leader_and_its_followers_do_not_pull() {
    let mut pump = Pump::new(3);
    let leader = pump.elect_this(1);
    let before = pump.view(leader).last;
    inject(&mut pump, 3, 1, suffix(1, Position::new(1, 1), &[1, 1]));
    assert_eq!(pump.view(leader).last, before);
    inject(&mut pump, 3, 2, suffix(1, Position::new(1, 1), &[1, 1]));
    assert_eq!(pump.view(NodeId(2)).last, before);
}

#[test]
fn a_follower_with_an_active_leader_serves_no_pull() {
    let mut pump = Pump::new(3);
    pump.elect_this(1);
    pump.net.clear();
    let ask = |pump: &mut Pump| {
        inject(pump, 3, 2, RaftMsg::PreVote { term: Epoch(9), last: Position::ZERO });
        std::mem::take(&mut pump.net).iter().any(|flying| matches!(flying.msg, RaftMsg::Suffix { .. }))
    };
    assert!(!ask(&mut pump));
    pump.now = pump.now.after(Nanos::from_secs(2));
    assert!(ask(&mut pump), "once it has not heard it for long");
}

/// A log compacted beyond the candidate's end cannot help it, and the requests stop.
#[test]
fn compacted_entries_cannot_be_pulled() {
    let mut pump = Pump::with(3, |cfg| cfg.keep_bytes = 0);
    let leader = pump.elect_this(1);
    pump.isolate(NodeId(3));
    put(&mut pump, leader, 1..=5);
    pump.nodes.get_mut(&NodeId(2)).unwrap().checkpoint();
    pump.settle();
    pump.crash(leader, 0);
    pump.cut.clear();
    pump.elect();
    assert_eq!(pump.leader(), Some(NodeId(2)));
    pump.pass(Nanos::from_secs(3));
    assert!(
        pump.notifications
            .iter()
            .any(|(id, notification)| *id == NodeId(3) && matches!(notification, Notification::Installed(_)))
    );
}

/// A follower that truncates its log in a pull no longer counts for the old leader.
#[test]
fn an_old_leader_does_not_count_a_follower_that_pulled() {
    let mut pump = leaderless_follower(&[1, 2]);
    inject(&mut pump, 3, 1, suffix(4, Position::ZERO, &[3, 3, 3]));
    while pump.finish_io(NodeId(1)) {}
    pump.net.clear();
    inject(&mut pump, 2, 1, append(2, Position::new(2, 2), &[2]));
    while pump.finish_io(NodeId(1)) {}
    let confirms = |msg: &RaftMsg| matches!(msg, RaftMsg::AppendReply { outcome: AppendOutcome::Matched(_), .. });
    assert!(!pump.net.iter().any(|flying| confirms(&flying.msg)));
}
