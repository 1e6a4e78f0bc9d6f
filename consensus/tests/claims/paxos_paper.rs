//! One test per claim of the papers Multi-Paxos is built from, and one per deviation from them; each says which.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, missing_docs, reason = "tests")]
#![cfg(all(feature = "paxos", feature = "world"))]

use crate::pump;

use bytes::Bytes;
use triune_consensus::invariants::Subject as _;
use triune_consensus::paxos::{AcceptOutcome, Paxos, PaxosMsg, force_sole_voter};
use triune_consensus::world::{self, Notification, Shape, value_of};
use triune_consensus::{
    AdminError, AdminOp, ConfigChange, Configuration, Epoch, Index, Input, ProposalId, ProposeError, ProposeOutcome,
    ReadMode, Role,
};
use triune_transport::{LinkSession, Nanos, NodeId};

type Pump = pump::Pump<Paxos>;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const D: NodeId = NodeId(4);

/// The longest election timeout.
const T: Nanos = Nanos::from_secs(2);

fn inject(pump: &mut Pump, from: NodeId, to: NodeId, msg: PaxosMsg) {
    pump.step(to, Input::Message { from, link: LinkSession(1), msg });
}

/// Makes `id` campaign, as in a leadership transfer.
fn start_campaign(pump: &mut Pump, id: NodeId) {
    let other = pump.nodes.keys().copied().find(|other| *other != id).unwrap();
    let ballot = pump.view(id).epoch;
    inject(pump, other, id, PaxosMsg::Lead { ballot });
}

/// Makes `id` the leader.
fn lead(pump: &mut Pump, id: NodeId) {
    start_campaign(pump, id);
    pump.settle();
    assert_eq!(pump.role(id), Role::Leader, "{}", pump.nodes[&id].up().summary());
}

/// A fully connected cluster in which no replica has picked a ballot yet.
fn connected_cluster(mut pump: Pump) -> Pump {
    pump.pass(Nanos::from_millis(400));
    assert_eq!(pump.leader(), None);
    pump
}

fn led_by(size: u64, leader: NodeId) -> Pump {
    let mut pump = connected_cluster(Pump::new(size));
    lead(&mut pump, leader);
    pump
}

/// Cuts all links until there is no leader.
fn partition_all(pump: &mut Pump) {
    let ids: Vec<_> = pump.nodes.keys().copied().collect();
    ids.iter().for_each(|id| pump.isolate(*id));
    pump.pass(T);
    assert_eq!(pump.leader(), None);
}

fn values(pump: &Pump, id: NodeId) -> Vec<u64> {
    let applied = pump.notifications.iter().filter(|(node, _)| *node == id);
    applied
        .filter_map(
            |(_, notification)| if let Notification::Applied(entry) = notification { value_of(entry) } else { None },
        )
        .collect()
}

fn outcome(pump: &Pump, id: ProposalId) -> Option<ProposeOutcome> {
    pump.notifications.iter().rev().find_map(|(_, notification)| match notification {
        Notification::Reply(reply, outcome) if *reply == id => Some(outcome.clone()),
        _ => None,
    })
}

fn admin(pump: &Pump, id: triune_consensus::AdminId) -> Option<Result<(), AdminError>> {
    pump.notifications.iter().rev().find_map(|(_, notification)| match notification {
        Notification::Admin(reply, outcome) if *reply == id => Some(outcome.clone()),
        _ => None,
    })
}

fn sent_by<R>(pump: &Pump, from: NodeId, pick: impl Fn(&PaxosMsg) -> Option<R>) -> Vec<R> {
    pump.net.iter().filter(|flying| flying.from == from).filter_map(|flying| pick(&flying.msg)).collect()
}

// Phase 1.

/// *Paxos Made Simple* 2.2, P1a: an acceptor that promised a ballot promises and accepts nothing below it.
#[test]
fn p1a_nothing_is_accepted_below_the_promise() {
    let mut pump = led_by(3, A);
    let old = pump.view(A).epoch;
    pump.isolate(A);
    lead(&mut pump, B);
    assert!(pump.view(C).epoch > old);
    inject(&mut pump, A, C, PaxosMsg::Prepare { ballot: old, transfer: Some(old) });
    assert_eq!(sent_by(&pump, C, |msg| matches!(msg, PaxosMsg::Promise { .. }).then_some(())), []);
    assert_eq!(sent_by(&pump, C, |msg| matches!(msg, PaxosMsg::NotAccepted { led: true, .. }).then_some(())), [()]);
}

/// *Paxos Made Simple* 2.5: an acceptor records its response in stable storage before it sends it.
#[test]
fn a_promise_is_durable_before_it_is_sent() {
    let mut pump = connected_cluster(Pump::new(3));
    pump.slow.extend([B, C]);
    start_campaign(&mut pump, A);
    pump.settle();
    assert_eq!(pump.role(A), Role::Candidate);
    pump.slow.clear();
    pump.settle();
    assert_eq!(pump.role(A), Role::Leader);
}

/// *Paxos Made Simple* 2.5: a proposer never uses a number twice: it is durable here before it is sent.
#[test]
fn a_ballot_is_durable_before_it_is_sent() {
    let mut pump = connected_cluster(Pump::new(3));
    pump.slow.insert(A);
    start_campaign(&mut pump, A);
    pump.settle();
    assert_eq!(pump.view(B).epoch, Epoch::ZERO);
    pump.crash(A, 0);
    pump.slow.clear();
    pump.restart(A);
    lead(&mut pump, A);
}

/// P2c: the log of the highest ballot accepted in the quorum is adopted, not the longest.
#[test]
fn p2c_the_log_of_the_highest_ballot_is_taken_over_not_the_longest() {
    let mut pump = led_by(3, A);
    // A writes three entries in isolation. B then leads with C and replicates one entry to it.
    pump.isolate(A);
    for value in [1, 2, 3] {
        pump.put(A, 0, value);
    }
    pump.settle();
    lead(&mut pump, B);
    pump.put(B, 0, 9);
    pump.settle();
    partition_all(&mut pump);
    pump.cut.clear();
    pump.crash(B, 0);
    // It learns of B's ballot, and draws one above it.
    start_campaign(&mut pump, A);
    pump.settle();
    lead(&mut pump, A);
    assert_eq!((values(&pump, A), values(&pump, C)), (vec![9], vec![9]));
}

/// Omni-Paxos 4: the leader takes the log from its quorum, so that one with an older log may lead.
#[test]
fn a_leader_with_an_older_log_takes_over_the_newer_one() {
    let mut pump = led_by(3, A);
    pump.isolate(C);
    for value in [1, 2, 3] {
        pump.put(A, 0, value);
    }
    pump.settle();
    pump.crash(A, 0);
    pump.cut.clear();
    assert!(pump.view(C).last < pump.view(B).last);
    lead(&mut pump, C);
    assert_eq!(values(&pump, C), [1, 2, 3]);
}

/// Deviation: the suffix is fetched, in batches of bounded size, from the disk as well.
#[test]
fn a_long_suffix_is_adopted_in_batches_from_disk() {
    let mut pump = connected_cluster(Pump::with(3, |cfg| (cfg.append_bytes_max, cfg.cache_bytes_max) = (300, 1)));
    lead(&mut pump, A);
    pump.isolate(C);
    for value in 0..40 {
        pump.put(A, 0, value);
    }
    pump.settle();
    pump.crash(A, 0);
    pump.cut.clear();
    start_campaign(&mut pump, C);
    let mut pieces = 0;
    for _ in 0..10_000 {
        let Some(flying) = pump.net.pop_front() else {
            if ![B, C].into_iter().any(|id| pump.finish_io(id)) {
                break;
            }
            continue;
        };
        pieces += usize::from(matches!(flying.msg, PaxosMsg::Suffix { .. }));
        pump.deliver(flying);
    }
    assert!(pieces > 1, "{pieces} pieces");
    assert_eq!(values(&pump, C), (0..40).collect::<Vec<_>>());
}

/// The owner of the best log dies during adoption, and the candidate continues with another quorum.
#[test]
fn log_adoption_continues_with_another_source_when_the_first_dies() {
    let mut pump = led_by(5, A);
    pump.cut.extend([(A, D), (A, NodeId(5))]);
    pump.put(A, 0, 1);
    pump.settle();
    pump.crash(A, 0);
    pump.cut.clear();
    start_campaign(&mut pump, D);
    // D receives B's promise, and then loses contact with B.
    for _ in 0..1_000 {
        let Some(flying) = pump.net.pop_front() else {
            let ids: Vec<_> = pump.nodes.keys().copied().filter(|id| pump.nodes[id].is_up()).collect();
            if !ids.into_iter().any(|id| pump.finish_io(id)) {
                break;
            }
            continue;
        };
        if !matches!(flying.msg, PaxosMsg::Suffix { .. }) {
            pump.deliver(flying);
        }
    }
    assert_eq!(pump.role(D), Role::Candidate);
    pump.crash(B, 0);
    pump.pass(Nanos(3 * T.0));
    let leader = pump.leader().unwrap();
    assert_eq!(values(&pump, leader), [1]);
}

// Phase 2.

/// Sequence Paxos, AcceptSync: an adopted log counts only when a quorum holds all of it (Raft's figure 8).
#[test]
fn an_adopted_log_is_decided_only_as_a_whole() {
    let mut pump = connected_cluster(Pump::with(3, |cfg| cfg.append_bytes_max = 1));
    lead(&mut pump, A);
    pump.isolate(A);
    pump.put(A, 0, 1);
    pump.put(A, 0, 2);
    pump.settle();
    partition_all(&mut pump);
    pump.cut.clear();
    pump.cut.extend([(A, B), (B, A)]);
    start_campaign(&mut pump, A);
    // The first entry reaches C, the second does not.
    for _ in 0..1_000 {
        let Some(flying) = pump.net.pop_front() else {
            if ![A, C].into_iter().any(|id| pump.finish_io(id)) {
                break;
            }
            continue;
        };
        if !matches!(&flying.msg, PaxosMsg::Accept(accept) if accept.prev.index >= Index(1)) {
            pump.deliver(flying);
        }
    }
    assert_eq!((pump.role(A), pump.view(C).last.index, pump.view(A).commit), (Role::Leader, Index(1), Index::ZERO));
    pump.pass(T);
    assert_eq!(values(&pump, C), [1, 2]);
}

/// Sequence Paxos: an acceptor that missed phase 1 may accept: it promises by accepting.
#[test]
fn phase_2_may_reach_an_acceptor_that_missed_phase_1() {
    let mut pump = connected_cluster(Pump::new(3));
    pump.isolate(C);
    lead(&mut pump, A);
    pump.put(A, 0, 7);
    pump.settle();
    pump.cut.clear();
    pump.pass(T);
    assert_eq!((pump.view(C).epoch, values(&pump, C)), (pump.view(A).epoch, vec![7]));
}

/// Omni-Paxos 4, PrepareReq: a lost frame leaves no hole. Deviation: an accept names the previous entry, so links may
/// be lossy.
#[test]
fn a_lost_accept_leaves_no_hole() {
    let mut pump = led_by(3, A);
    pump.put(A, 0, 1);
    pump.net.retain(|flying| flying.to != C);
    pump.settle();
    pump.put(A, 0, 2);
    pump.settle();
    pump.pass(T);
    assert_eq!(values(&pump, C), [1, 2]);
}

/// P5: AcceptSync truncates an undecided suffix, and only that.
#[test]
fn an_undecided_suffix_of_a_deposed_leader_is_cut() {
    let mut pump = led_by(3, A);
    pump.put(A, 0, 1);
    pump.settle();
    pump.isolate(A);
    pump.put(A, 0, 2);
    pump.settle();
    lead(&mut pump, B);
    pump.put(B, 0, 3);
    pump.settle();
    pump.cut.clear();
    pump.pass(T);
    assert_eq!(values(&pump, A), [1, 3]);
}

/// A replica whose disk lost accepted entries detects that and stops responding.
#[test]
fn a_lost_disk_is_noticed_and_silent() {
    let mut pump = led_by(3, A);
    pump.put(A, 0, 1);
    pump.settle();
    let fresh = pump::Pump::<Paxos>::new(3).nodes.remove(&C).unwrap();
    pump.nodes.insert(C, fresh);
    pump.pass(Nanos::from_millis(300));
    assert!(pump.view(C).detail.amnesia);
    assert!(
        pump.notifications
            .iter()
            .any(|(node, notification)| *node == C && matches!(notification, Notification::LogLost))
    );
    start_campaign(&mut pump, C);
    assert_eq!(pump.role(C), Role::Follower);
}

// Election.

/// Omni-Paxos 5.2: a new leader is elected by connectivity alone, within the promised time.
#[test]
fn a_dead_leader_is_replaced_within_two_timeouts() {
    let mut pump = Pump::new(3);
    let first = pump.elect();
    pump.crash(first, 0);
    pump.pass(Nanos(2 * T.0));
    let second = pump.leader().expect("there is a leader");
    assert_ne!(first, second);
}

/// Omni-Paxos 5.2: a replica without a quorum picks no ballot.
#[test]
fn an_isolated_replica_picks_no_ballot() {
    let mut pump = led_by(3, A);
    let ballot = pump.view(A).epoch;
    pump.isolate(C);
    pump.pass(Nanos::from_secs(30));
    assert_eq!(pump.view(C).epoch, ballot);
    pump.cut.clear();
    pump.pass(T);
    assert_eq!((pump.leader(), pump.view(C).leader, pump.view(A).epoch), (Some(A), Some(A), ballot));
}

/// P7: a leader that no quorum responds steps down.
#[test]
fn a_leader_without_a_quorum_steps_down() {
    let mut pump = led_by(3, A);
    pump.isolate(A);
    pump.pass(T);
    assert_eq!(pump.role(A), Role::Follower);
}

/// Deviation: one broken link does not change the leader, because the other replicas report it as active.
#[test]
fn a_leader_that_a_quorum_hears_is_not_deposed_by_one_that_does_not() {
    let mut pump = led_by(3, A);
    pump.cut.extend([(A, C), (C, A)]);
    let ballot = pump.view(A).epoch;
    pump.pass(Nanos::from_secs(20));
    assert_eq!((pump.role(A), pump.view(A).epoch), (Role::Leader, ballot));
}

/// A ballot that only its owner promised is outbid, and its owner follows again.
#[test]
fn a_lone_higher_ballot_is_outbid() {
    let mut pump = led_by(3, A);
    pump.isolate(C);
    start_campaign(&mut pump, C);
    pump.settle();
    let lone = pump.view(C).epoch;
    assert!(lone > pump.view(A).epoch);
    pump.cut.clear();
    pump.pass(T);
    assert!(pump.view(A).epoch > lone);
    assert_eq!((pump.leader(), pump.view(C).leader), (Some(A), Some(A)));
}

/// Omni-Paxos 2, 7.2: the three partial partitions heal within four timeouts.
#[test]
#[ignore = "slow: .ci/long has it"]
fn partial_partitions_heal_within_four_timeouts() {
    for shape in [Shape::QuorumLoss, Shape::Constrained, Shape::Chained] {
        for seed in 1..=5 {
            let outage = world::outage::<Paxos>(seed, shape).unwrap();
            assert!(outage.first_ack <= Nanos(4 * T.0), "{shape:?}, seed {seed}: {outage:?}");
            assert!(outage.longest_gap <= Nanos(4 * T.0), "{shape:?}, seed {seed}: {outage:?}");
        }
    }
}

// Reconfiguration.

fn with_learner() -> Pump {
    let mut pump = led_by(3, A);
    pump.add(4, None, |_| {});
    pump.put(A, 0, 1);
    pump.change(A, ConfigChange::AddLearner(D));
    pump.settle();
    pump.pass(T);
    pump
}

/// Omni-Paxos 6: new servers get the log before they count; then the next configuration decides immediately.
#[test]
fn a_learner_has_the_log_before_it_votes() {
    let mut pump = with_learner();
    assert_eq!((values(&pump, D), pump.role(D)), (vec![1], Role::Learner));
    let leader = pump.leader().unwrap();
    let change = pump.change(leader, ConfigChange::Replace { old: C, new: D });
    pump.settle();
    assert_eq!(admin(&pump, change), Some(Ok(())));
    let config = pump.view(leader).config;
    assert_eq!(config.voters, [A, B, D].into());
    assert!(config.outgoing.is_empty(), "one step: the stop-sign parts the two");
    pump.pass(Nanos::from_millis(500));
    pump.crash(C, 0);
    pump.crash(B, 0);
    pump.put(leader, 0, 2);
    pump.pass(Nanos::from_millis(200));
    assert_eq!(values(&pump, D), [1, 2], "two of the new three are enough");
}

/// Omni-Paxos 6: nothing is decided after a stop-sign in its configuration; waiting proposals go into the next.
#[test]
fn proposals_wait_behind_a_stop_sign() {
    let mut pump = with_learner();
    let leader = pump.leader().unwrap();
    let (before, old) = (pump.view(leader).last.index, pump.view(leader).epoch);
    pump.change(leader, ConfigChange::Promote(D));
    let held = pump.put(leader, 0, 2);
    assert_eq!(pump.view(leader).last.index, before.next(), "the stop-sign ends the log");
    assert_eq!(outcome(&pump, held), None);
    pump.settle();
    let Some(ProposeOutcome::Accepted(position)) = outcome(&pump, held) else { panic!("it was not accepted") };
    assert!(position.epoch.0 >> 44 == (old.0 >> 44) + 1, "in a ballot of the next configuration");
    assert_eq!(values(&pump, leader), [1, 2]);
}

/// A leader that its stop-sign removes names a successor.
#[test]
fn a_removed_leader_transfers_leadership() {
    let mut pump = led_by(3, A);
    pump.put(A, 0, 1);
    pump.settle();
    pump.pass(Nanos::from_millis(500));
    let change = pump.change(A, ConfigChange::Remove(A));
    pump.settle();
    assert_eq!(admin(&pump, change), Some(Ok(())));
    pump.pass(T);
    let leader = pump.leader().expect("there is a leader");
    assert_ne!(leader, A);
    pump.put(leader, 0, 2);
    pump.settle();
    assert_eq!(values(&pump, leader), [1, 2]);
    assert_eq!(pump.view(leader).config.voters, [B, C].into());
}

/// P4 with disjoint old and new quorums. A replica that missed the stop-sign cannot lead, and nothing is lost.
#[test]
fn a_minority_that_missed_the_stop_sign_does_not_undo_it() {
    let mut pump = with_learner();
    let leader = pump.leader().unwrap();
    assert_eq!(leader, A);
    // The stop-sign is decided by A and B; C does not receive it.
    pump.isolate(C);
    pump.change(A, ConfigChange::Replace { old: B, new: D });
    pump.settle();
    pump.put(A, 0, 2);
    pump.settle();
    assert_eq!(values(&pump, D), [1, 2]);
    pump.crash(A, 0);
    pump.cut.clear();
    pump.pass(Nanos(3 * T.0));
    let leader = pump.leader().expect("C and D are a quorum of A, C, D");
    assert_eq!(values(&pump, leader), [1, 2]);
}

/// Not in the papers (seed 1003807): a promise in an unknown configuration would block all candidates of the known one.
#[test]
fn a_ballot_of_an_unknown_configuration_is_not_promised() {
    let mut pump = led_by(3, A);
    partition_all(&mut pump);
    pump.cut.clear();
    pump.net.clear();
    let promised = pump.view(C).epoch;
    inject(&mut pump, A, C, PaxosMsg::Prepare { ballot: Epoch(2 << 44 | 1 << 8), transfer: Some(Epoch(2 << 44)) });
    assert_eq!(pump.view(C).epoch, promised);
    assert_eq!(
        sent_by(&pump, C, |msg| matches!(msg, PaxosMsg::Missing { .. }).then_some(())).len(),
        1,
        "it asks first"
    );
}

// The services.

/// No read is confirmed before the whole adopted log is decided.
#[test]
fn a_leader_reads_only_what_it_knows_decided() {
    let mut pump = led_by(3, A);
    pump.isolate(A);
    pump.put(A, 0, 1);
    pump.settle();
    partition_all(&mut pump);
    pump.cut.clear();
    lead_slowly(&mut pump, A);
    let read = pump.read(A);
    pump.settle();
    let answered = |pump: &Pump| {
        pump.notifications.iter().find_map(|(_, notification)| match notification {
            Notification::Read(id, outcome) if *id == read => Some(outcome.clone()),
            _ => None,
        })
    };
    assert_eq!(answered(&pump), None);
    pump.slow.clear();
    pump.settle();
    pump.pass(Nanos::from_millis(500));
    assert_eq!(answered(&pump), Some(Ok(Index(1))));
}

/// Phase 1 succeeds, then the acceptors' disks hang.
fn lead_slowly(pump: &mut Pump, id: NodeId) {
    start_campaign(pump, id);
    for _ in 0..1_000 {
        if pump.role(id) == Role::Leader {
            break;
        }
        match pump.net.pop_front() {
            Some(flying) => pump.deliver(flying),
            None => drop([A, B, C].into_iter().any(|id| pump.finish_io(id))),
        }
    }
    assert_eq!(pump.role(id), Role::Leader);
    pump.slow.extend([B, C]);
}

/// A lease ends with the `Lead` that lifts the acceptors' promise not to vote.
#[test]
fn a_transferring_leader_has_no_lease() {
    let mut pump = connected_cluster(Pump::with(3, |cfg| cfg.read = ReadMode::Lease));
    lead(&mut pump, A);
    pump.pass(Nanos::from_millis(500));
    assert!(pump.view(A).lease.is_some());
    pump.slow.insert(B);
    let transfer = pump.admin(A, AdminOp::Transfer { to: Some(B) });
    assert_eq!(pump.view(A).lease, None);
    let rejected = pump.put(A, 0, 1);
    assert_eq!(outcome(&pump, rejected), Some(ProposeOutcome::Rejected(ProposeError::Transferring)));
    pump.slow.clear();
    pump.settle();
    assert_eq!((pump.leader(), admin(&pump, transfer)), (Some(B), Some(Ok(()))));
}

/// A transfer to a dead target ends at its deadline, and proposals are accepted again (openraft#1747).
#[test]
fn a_transfer_to_a_dead_target_times_out() {
    let mut pump = led_by(3, A);
    pump.pass(Nanos::from_millis(500));
    pump.crash(B, 0);
    pump.put(A, 0, 1);
    let transfer = pump.admin(A, AdminOp::Transfer { to: Some(B) });
    pump.pass(Nanos(T.0 + 1));
    assert_eq!(admin(&pump, transfer), Some(Err(AdminError::TimedOut)));
    pump.put(A, 0, 2);
    pump.settle();
    assert_eq!(values(&pump, A), [1, 2]);
}

/// A third replica's rejection can overtake the successor's `Prepare`.
#[test]
fn a_leader_does_not_outbid_its_successor() {
    let mut pump = led_by(3, A);
    pump.pass(Nanos::from_millis(500));
    let old_ballot = pump.view(A).epoch;
    let transfer = pump.admin(A, AdminOp::Transfer { to: Some(B) });
    pump.settle_until(|f| matches!(f.msg, PaxosMsg::Prepare { .. }));
    let promised = pump.view(B).epoch;
    assert!(promised > old_ballot);

    let stopped = pump.view(C).base;
    inject(&mut pump, C, A, PaxosMsg::NotAccepted { promised, led: false, stopped });
    pump.settle();
    assert_eq!(pump.leader(), Some(B));
    assert_eq!(pump.view(B).epoch, promised);
    assert_eq!(admin(&pump, transfer), Some(Ok(())));
}

/// A replica that is far behind is sent a snapshot, and the log after it.
#[test]
fn a_lagging_replica_gets_a_snapshot() {
    let mut pump = connected_cluster(Pump::with(3, |cfg| cfg.keep_bytes = 0));
    lead(&mut pump, A);
    pump.isolate(C);
    for value in 0..50 {
        pump.put(A, 0, value);
    }
    pump.settle();
    [A, B].into_iter().for_each(|id| pump.checkpoint(id));
    pump.put(A, 0, 50);
    pump.settle();
    pump.cut.clear();
    pump.pass(Nanos(2 * T.0));
    assert!(
        pump.notifications
            .iter()
            .any(|(node, notification)| *node == C && matches!(notification, Notification::Installed(_)))
    );
    assert_eq!(pump.view(C).commit, pump.view(A).commit);
}

/// Responses for an older ballot are ignored.
#[test]
fn a_stale_accepted_is_not_counted() {
    let mut pump = led_by(3, A);
    let old = pump.view(A).epoch;
    pump.slow.extend([B, C]);
    pump.put(A, 0, 1);
    pump.settle();
    let outcome = AcceptOutcome::Matched(Index(1));
    inject(&mut pump, B, A, PaxosMsg::Accepted { ballot: Epoch(old.0 - 1), outcome });
    assert_eq!(pump.view(A).commit, Index::ZERO);
    inject(&mut pump, B, A, PaxosMsg::Accepted { ballot: old, outcome });
    assert_eq!(pump.view(A).commit, Index(1), "that it counts otherwise is what makes this a test");
}

// Beyond the papers: forcing a single-member cluster from a survivor.

#[test]
fn a_survivor_is_made_the_sole_voter_serves_with_its_whole_log_and_takes_learners_in() {
    const NEW: NodeId = NodeId(77);
    let mut pump = led_by(3, A);
    pump.put(A, 0, 1);
    pump.settle();
    // The last entry is on B's disk, but no other replica learns that.
    pump.isolate(C);
    pump.cut.insert((B, A));
    pump.put(A, 0, 2);
    pump.settle();
    assert_eq!((pump.view(A).commit, pump.view(B).last.index), (Index(1), Index(2)));
    [A, B, C].into_iter().for_each(|id| pump.crash(id, 0));
    pump.cut.clear();

    let mut node = pump.nodes.remove(&B).unwrap();
    let forced = force_sole_voter(node.cfg.group, node.image.recovered(None, node.formed.clone()), NEW, Bytes::new());
    node.image.write(forced.unwrap().batch.unwrap());
    node.cfg.node = NEW;
    pump.nodes.insert(NEW, node);
    pump.restart(NEW);
    pump.pass(T);
    assert_eq!(pump.role(NEW), Role::Leader);
    let proposal = pump.put(NEW, 0, 3);
    pump.settle();
    assert!(matches!(outcome(&pump, proposal), Some(ProposeOutcome::Accepted(_))));
    assert_eq!(values(&pump, NEW), [1, 2, 3], "what was in doubt is decided");

    pump.add(4, None, |_| ());
    pump.change(NEW, ConfigChange::AddLearner(D));
    pump.pass(T);
    assert_eq!((pump.role(D), values(&pump, D)), (Role::Learner, vec![1, 2, 3]));
    pump.change(NEW, ConfigChange::Promote(D));
    pump.pass(T);
    assert_eq!(pump.view(D).config, Configuration::of([NEW, D]));
    // The two had not heard each other as voters: either may lead now.
    let leader = pump.elect();
    let other = if leader == NEW { D } else { NEW };
    pump.slow.insert(other);
    pump.put(leader, 0, 4);
    pump.settle();
    assert_eq!(values(&pump, leader), [1, 2, 3], "both vote: nothing is decided without the other");
    pump.slow.clear();
    pump.pass(T);
    [NEW, D].into_iter().for_each(|id| assert_eq!(values(&pump, id), [1, 2, 3, 4]));
}

#[test]
fn a_candidate_that_is_asked_to_campaign_repeats_its_prepare() {
    let mut pump = Pump::new(3);
    start_campaign(&mut pump, A);
    pump.finish_all_io(A);
    pump.net.clear();
    assert_eq!(pump.role(A), Role::Candidate);

    pump.admin(A, AdminOp::Campaign);
    pump.settle();
    assert_eq!(pump.role(A), Role::Leader);
}
