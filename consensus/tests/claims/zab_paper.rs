//! One test per claim of the Zab papers, and one per deviation from them; each says which step it proves.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, missing_docs, reason = "tests")]
#![cfg(all(feature = "zab", feature = "world"))]

use crate::pump;

use std::collections::BTreeSet;

use bytes::Bytes;
use triune_consensus::world::Notification;
use triune_consensus::zab::{SyncId, Zab, ZabMsg, Zxid, force_sole_voter};
use triune_consensus::{
    AdminError, AdminOp, Config, ConfigChange, Configuration, Epoch, Index, Input, Position, ProposalId, ProposeError,
    ProposeOutcome, Protocol, QuorumError, QuorumSystem, ReadMode, RecoverError, Recovered, Role, SnapshotEvent,
};
use triune_transport::{Channel, GroupId, LinkSession, Nanos, NodeId};

type Pump = pump::Pump<Zab>;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const D: NodeId = NodeId(4);
const E: NodeId = NodeId(5);

/// The longest election timeout.
const T: Nanos = Nanos::from_secs(2);

fn led_by(size: u64, leader: u64) -> Pump {
    let mut pump = Pump::new(size);
    pump.elect_this(leader);
    pump.settle();
    pump
}

fn last(pump: &Pump, id: NodeId) -> Position {
    pump.view(id).last
}

fn commit(pump: &Pump, id: NodeId) -> Index {
    pump.view(id).commit
}

fn current(pump: &Pump, id: NodeId) -> Epoch {
    pump.view(id).detail.current
}

fn applied_values(pump: &Pump, id: NodeId) -> Vec<u64> {
    let applied = pump.notifications.iter().filter(|(node, _)| *node == id);
    let values = applied.filter_map(|(_, notification)| match notification {
        Notification::Applied(entry) => triune_consensus::world::value_of(entry),
        _ => None,
    });
    values.collect()
}

fn outcome(pump: &Pump, id: ProposalId) -> Option<ProposeOutcome> {
    pump.notifications.iter().rev().find_map(|(_, notification)| match notification {
        Notification::Reply(reply, outcome) if *reply == id => Some(outcome.clone()),
        _ => None,
    })
}

/// The in-flight messages from `from` to `to`, filtered and mapped by `pick`.
fn in_flight<T>(pump: &Pump, from: NodeId, to: NodeId, pick: impl Fn(&ZabMsg) -> Option<T>) -> Vec<T> {
    pump.net.iter().filter(|f| (f.from, f.to) == (from, to)).filter_map(|f| pick(&f.msg)).collect()
}

// Phase 0: the oracle.

#[test]
fn looking_for_a_leader_changes_nothing() {
    let mut pump = led_by(3, 1);
    pump.isolate(C);
    pump.pass(Nanos::from_secs(30));
    assert_eq!(pump.role(C), Role::PreCandidate);
    assert_eq!(pump.view(C).epoch, Epoch(1), "a replica without a quorum promises nothing");
    pump.cut.clear();
    pump.pass(T);
    assert_eq!(
        (pump.view(A).role, pump.view(A).epoch),
        (Role::Leader, Epoch(1)),
        "its return does not depose the leader"
    );
    assert_eq!(pump.view(C).leader, Some(A));
}

#[test]
fn a_follower_with_an_active_leader_rejects_other_candidates() {
    let mut pump = led_by(3, 1);
    pump.cut.extend([(A, C), (C, A)]);
    for _ in 0..20 {
        pump.pass(Nanos::from_millis(500));
        assert_eq!(pump.view(B).leader, Some(A));
    }
    assert_eq!(pump.view(A).epoch, Epoch(1));
}

#[test]
fn a_promise_in_an_older_configuration_does_not_block_others() {
    let mut pump = led_by(3, 3);
    pump.isolate(A);
    for gone in [A, B] {
        pump.change(C, ConfigChange::Remove(gone));
        pump.settle();
    }
    assert_eq!(pump.view(B).config, Configuration::of([C]), "B knows that it is gone, A does not");
    pump.cut = [(A, C), (C, A), (B, C), (C, B)].into();
    pump.pass(Nanos::from_secs(20));
    assert_eq!(pump.role(A), Role::PreCandidate, "A and B are a quorum of what A knows, but not of what B knows");
    assert_eq!([A, B].map(|id| pump.view(id).epoch), [Epoch(1); 2]);
}

// Phase 1: discovery.

#[test]
fn l_1_1_the_new_epoch_is_later_than_every_epoch_a_quorum_promised() {
    let mut pump = led_by(3, 1);
    pump.isolate(A);
    pump.elect_this(2);
    assert_eq!(pump.view(B).epoch, Epoch(2));
    pump.pass(T);
    pump.crash(B, 0);
    pump.cut.clear();
    // A promised 1, C promised 2.
    pump.elect_this(1);
    assert_eq!(pump.view(A).epoch, Epoch(3));
    assert_eq!(current(&pump, C), Epoch(3));
}

#[test]
fn l_1_1_the_leaders_own_promise_is_durable_before_it_asks_for_others() {
    let mut pump = Pump::new(3);
    pump.slow.insert(A);
    pump.campaign(1);
    pump.settle();
    assert_eq!((pump.role(A), pump.view(B).epoch), (Role::Candidate, Epoch::ZERO));
    pump.crash(A, 0);
    pump.slow.clear();
    pump.restart(A);
    pump.elect_this(1);
    assert_eq!(pump.view(A).epoch, Epoch(1), "the epoch was never sent, so it is free");
    pump.crash(A, 0);
    pump.restart(A);
    pump.isolate(C);
    pump.elect_this(1);
    assert_eq!(pump.view(A).epoch, Epoch(2), "an epoch that was sent is never reused");
}

#[test]
fn f_1_2_a_promise_is_durable_before_ack_e() {
    let mut pump = Pump::new(3);
    pump.slow.extend([B, C]);
    pump.campaign(1);
    pump.settle();
    assert_eq!(pump.view(B).epoch, Epoch(1), "promised");
    assert_eq!(pump.role(A), Role::Candidate, "and not yet sent");
    pump.slow.remove(&B);
    pump.settle();
    assert_eq!(pump.role(A), Role::Leader);
}

#[test]
fn f_1_2_an_epoch_is_promised_to_one_leader() {
    let mut pump = Pump::new(3);
    pump.cut.extend([(A, B), (B, A)]);
    // Both reach a quorum with C and choose the same epoch; C hears A first.
    pump.campaign(1);
    pump.campaign(2);
    pump.settle();
    let elected = [A, B].into_iter().filter(|id| pump.role(*id) == Role::Leader);
    assert_eq!(elected.count(), 1, "C promised one of them");
    let rivals: BTreeSet<Epoch> = [A, B, C].map(|id| pump.view(id).epoch).into();
    assert_eq!(rivals, BTreeSet::from([Epoch(1)]));
}

#[test]
fn a_split_vote_ends_without_another_election_timeout() {
    let mut pump = Pump::new(3);
    pump.isolate(C);
    pump.campaign(1);
    pump.step(B, Input::Timeout);
    pump.settle();
    assert_eq!([A, B].map(|id| (pump.role(id), pump.view(id).epoch)), [(Role::Candidate, Epoch(1)); 2]);
    pump.pass(Nanos::from_millis(400));
    assert_eq!([A, B].map(|id| pump.view(id).leader), [Some(A); 2]);
}

#[test]
fn a_repeated_request_to_campaign_keeps_the_answers_that_are_on_their_way() {
    let mut pump = Pump::new(3);
    pump.campaign(1);
    pump.settle_until(|flying| matches!(flying.msg, ZabMsg::Cepoch { .. }));
    pump.admin(A, AdminOp::Campaign);
    pump.settle_until(|flying| matches!(flying.msg, ZabMsg::Look { .. }));
    assert_eq!(pump.role(A), Role::Leader);
}

#[test]
fn f_1_2_an_answer_that_was_lost_is_given_again_and_to_the_same_leader_only() {
    let mut pump = Pump::new(3);
    pump.isolate(B);
    pump.campaign(1);
    pump.settle_until(|f| matches!(f.msg, ZabMsg::AckEpoch { .. }));
    pump.net.clear();
    assert_eq!(pump.role(A), Role::Candidate);
    pump.pass(Nanos::from_millis(200));
    assert_eq!(pump.role(A), Role::Leader, "NEWEPOCH is repeated, and C answers it again");
}

#[test]
fn l_1_2_the_best_history_is_taken_by_current_epoch_before_zxid() {
    let mut pump = led_by(3, 1);
    pump.put(A, 0, 1);
    pump.settle();
    // A alone accepts one more; B and C take over with a shorter history of a later epoch.
    pump.isolate(A);
    pump.put(A, 0, 2);
    pump.settle();
    pump.elect_this(2);
    assert_eq!((last(&pump, A), current(&pump, A)), (Position::new(1, 2), Epoch(1)));
    assert_eq!((last(&pump, C), current(&pump, C)), (Position::new(1, 1), Epoch(2)));
    pump.pass(T);
    pump.cut.clear();
    pump.crash(B, 0);
    pump.elect_this(1);
    assert_eq!(last(&pump, A), Position::new(1, 1), "A has the higher zxid, C the later current epoch");
    pump.put(A, 0, 3);
    pump.settle();
    assert_eq!(applied_values(&pump, A), [1, 3]);
    assert_eq!(applied_values(&pump, C), [1, 3]);
}

#[test]
fn l_1_2_of_one_current_epoch_the_longer_history_is_taken() {
    let mut pump = led_by(3, 1);
    pump.isolate(C);
    pump.put(A, 0, 1);
    pump.settle();
    pump.cut.clear();
    pump.crash(A, 0);
    // C is missing what A and B committed, and B has it.
    pump.elect_this(3);
    assert_eq!(last(&pump, C), Position::new(1, 1), "pulled from B");
    assert_eq!(applied_values(&pump, C), [1]);
}

#[test]
fn the_pull_is_retried_and_proceeds_in_batches() {
    let mut pump = Pump::with(3, |cfg| cfg.append_bytes_max = 1);
    pump.elect_this(1);
    pump.isolate(C);
    for value in 1..=5 {
        pump.put(A, 0, value);
    }
    pump.settle();
    pump.cut.clear();
    pump.crash(A, 0);
    pump.campaign(3);
    let mut lost = 0;
    for _ in 0..200 {
        pump.settle_until(|f| matches!(f.msg, ZabMsg::History { .. }) && lost < 2);
        let before = pump.net.len();
        pump.net.retain(|f| !matches!(f.msg, ZabMsg::History { .. }));
        lost += before - pump.net.len();
        pump.pass(Nanos::from_millis(300));
        if pump.role(C) == Role::Leader {
            break;
        }
    }
    assert_eq!(pump.role(C), Role::Leader);
    assert!(lost > 0, "a batch was lost and requested again");
    assert_eq!(applied_values(&pump, C), [1, 2, 3, 4, 5]);
}

// Phase 2: synchronization.

#[test]
fn f_2_1_ack_ld_waits_for_history_and_epoch_in_one_write() {
    // C takes the history of B; its disk does not finish.
    let mut pump = led_by(3, 1);
    pump.isolate(C);
    pump.put(A, 0, 1);
    pump.settle();
    pump.crash(A, 0);
    pump.cut.clear();
    pump.campaign(2);
    pump.settle_until(|f| matches!(f.msg, ZabMsg::NewLeader { .. }) && f.to == C);
    pump.slow.insert(C);
    pump.settle();
    assert_eq!(current(&pump, C), Epoch(2), "taken");
    assert_eq!(pump.role(B), Role::Candidate, "and not acknowledged: the leader has no quorum");
    pump.crash(C, 0);
    pump.restart(C);
    assert_eq!(current(&pump, C), Epoch(1), "nothing is sent before it is durable");
    pump.slow.clear();
    pump.pass(T);
    assert_eq!(pump.role(B), Role::Leader);
    assert_eq!((current(&pump, C), last(&pump, C)), (Epoch(2), Position::new(1, 1)));
}

#[test]
fn f_2_1_the_epoch_is_in_no_write_before_the_history() {
    // Whatever number of writes of C survives a crash, C never has the epoch without the history (ZOOKEEPER-4643).
    for kept in 0..5 {
        let mut pump = Pump::with(3, |cfg| cfg.append_bytes_max = 1);
        pump.elect_this(1);
        pump.isolate(C);
        for value in 1..=3 {
            pump.put(A, 0, value);
        }
        pump.settle();
        pump.crash(A, 0);
        pump.cut.clear();
        pump.campaign(2);
        pump.settle_until(|f| f.to == C && f.channel == Channel::Log);
        pump.slow.insert(C);
        pump.settle();
        assert_eq!((current(&pump, C), last(&pump, C).index), (Epoch(2), Index(3)), "in memory");
        pump.crash(C, kept);
        pump.restart(C);
        let (epoch, end) = (current(&pump, C), last(&pump, C).index);
        let whole = kept == 4;
        assert_eq!((epoch, end), (if whole { Epoch(2) } else { Epoch(1) }, Index(kept.min(3) as u64)), "{kept} writes");
    }
}

#[test]
fn l_2_2_a_leader_is_established_by_a_quorum_of_ack_ld() {
    let mut pump = Pump::new(5);
    pump.campaign(1);
    pump.settle_until(|f| matches!(f.msg, ZabMsg::AckLeader { .. }));
    let acks: Vec<_> = pump.net.drain(..).filter(|f| matches!(f.msg, ZabMsg::AckLeader { .. })).collect();
    assert_eq!(acks.len(), 4);
    let mut acks = acks.into_iter();
    pump.deliver(acks.next().unwrap());
    pump.settle();
    assert_eq!(pump.role(A), Role::Candidate, "itself and one more of five");
    pump.deliver(acks.next().unwrap());
    pump.settle();
    assert_eq!(pump.role(A), Role::Leader);
}

#[test]
fn l_2_2_the_leader_counts_itself_only_with_its_own_epoch_durable() {
    let mut pump = Pump::new(2);
    pump.campaign(1);
    pump.settle_until(|f| matches!(f.msg, ZabMsg::AckEpoch { .. }));
    pump.slow.insert(A);
    pump.settle();
    assert_eq!((pump.role(A), current(&pump, B)), (Role::Candidate, Epoch(1)));
    pump.slow.clear();
    pump.settle();
    assert_eq!(pump.role(A), Role::Leader);
}

#[test]
fn l_2_2_the_initial_history_is_committed_with_the_epoch() {
    let mut pump = led_by(3, 1);
    pump.isolate(C);
    pump.put(A, 0, 1);
    pump.settle_until(|f| matches!(f.msg, ZabMsg::Ack { .. }));
    pump.net.clear();
    assert_eq!((commit(&pump, A), last(&pump, B)), (Index::ZERO, Position::new(1, 1)), "proposed, not committed");
    pump.crash(A, 0);
    pump.cut.clear();
    pump.elect_this(2);
    assert_eq!(commit(&pump, B), Index(1), "a transaction of an older epoch needs no newer one to be committed");
    assert_eq!((applied_values(&pump, C), last(&pump, C)), (vec![1], Position::new(1, 1)));
}

#[test]
fn trunc_cuts_what_the_leader_does_not_have_and_diff_brings_the_rest() {
    let mut pump = led_by(3, 1);
    pump.put(A, 0, 1);
    pump.settle();
    pump.isolate(A);
    pump.put(A, 0, 2);
    pump.put(A, 0, 3);
    pump.settle();
    pump.elect_this(2);
    pump.put(B, 0, 4);
    pump.settle();
    pump.cut.clear();
    pump.pass(T);
    assert_eq!(last(&pump, A), Position::new(2, 2));
    assert_eq!(applied_values(&pump, A), [1, 4]);
}

#[test]
fn snap_is_used_when_the_missing_entries_are_released() {
    let mut pump = Pump::with(3, |cfg| (cfg.keep_bytes, cfg.chunk_bytes_max) = (0, 10));
    pump.elect_this(1);
    pump.isolate(C);
    for value in 1..=4 {
        pump.put(A, 0, value);
    }
    pump.settle();
    pump.checkpoint(A);
    pump.settle();
    assert_eq!(pump.view(A).base.index, Index(4));
    pump.cut.clear();
    pump.pass(T);
    assert!(
        pump.notifications
            .iter()
            .any(|(id, notification)| *id == C && matches!(notification, Notification::Installed(_)))
    );
    pump.put(A, 0, 5);
    pump.settle();
    assert_eq!((last(&pump, C), commit(&pump, C)), (Position::new(1, 5), Index(5)));
    assert_eq!(pump.nodes[&C].machine.value(0), 5);
}

#[test]
fn a_follower_that_lags_behind_the_released_log_is_synchronised_again() {
    let mut pump = Pump::with(3, |cfg| (cfg.keep_bytes, cfg.inflight_msgs_max) = (0, 1));
    pump.elect_this(1);
    // One proposal is in progress to C, whose response is late; the rest waits for the window, and is compacted.
    for value in 1..=4 {
        pump.put(A, 0, value);
        pump.settle_until(|f| f.from == C && matches!(f.msg, ZabMsg::Ack { .. }));
    }
    pump.checkpoint(A);
    assert_eq!((pump.view(A).base.index, last(&pump, C).index), (Index(4), Index(1)));
    pump.settle();
    pump.pass(T);
    assert_eq!((commit(&pump, C), pump.nodes[&C].machine.value(0)), (Index(4), 4));
}

/// The leader A has crashed. C is isolated and has missed an entry, which B has compacted.
fn leaderless_with_c_behind_a_snapshot() -> Pump {
    let mut pump = Pump::with(3, |cfg| cfg.keep_bytes = 0);
    pump.elect_this(1);
    pump.isolate(C);
    pump.put(A, 0, 1);
    pump.settle();
    pump.crash(A, usize::MAX);
    pump.checkpoint(B);
    pump
}

#[test]
fn a_snapshot_that_is_installed_and_not_followed_by_newleader_leaves_the_epoch_as_it_was() {
    let mut pump = leaderless_with_c_behind_a_snapshot();
    pump.cut.clear();
    pump.campaign(2);
    pump.settle_until(|f| matches!(f.msg, ZabMsg::Ack { .. }) && f.from == C);
    assert_eq!(pump.view(C).base.index, Index(1), "installed, the history reset");
    pump.net.clear();
    pump.crash(C, usize::MAX);
    pump.restart(C);
    assert_eq!(current(&pump, C), Epoch(1), "Z8");
}

#[test]
fn a_follower_catches_up_if_the_log_is_compacted_beyond_its_snapshot() {
    let mut pump = leaderless_with_c_behind_a_snapshot();
    pump.restart(A);
    pump.cut.clear();
    let is_held = |f: &pump::InFlight<ZabMsg>| f.from == C && matches!(f.msg, ZabMsg::Ack { .. });
    pump.campaign(2);
    pump.settle_until(is_held);
    assert_eq!(pump.view(C).base.index, Index(1));

    pump.put(B, 0, 2);
    pump.settle_until(is_held);
    pump.nodes.get_mut(&B).unwrap().force_compact();
    pump.finish_all_io(B);
    assert_eq!(pump.view(B).base.index, Index(2));
    pump.pass(T);
    assert_eq!(pump.nodes[&C].machine.value(0), 2);
}

#[test]
fn l_3_3_a_late_follower_gets_new_proposals_after_its_diff() {
    let mut pump = Pump::with(3, |cfg| (cfg.append_bytes_max, cfg.inflight_msgs_max) = (1, 1));
    pump.elect_this(1);
    pump.isolate(C);
    for value in 1..=4 {
        pump.put(A, 0, value);
    }
    pump.settle();
    pump.cut.clear();
    pump.step(C, Input::Link { peer: A, session: LinkSession(2), up: true });
    let mut value = 4;
    for _ in 0..400 {
        let Some(flying) = pump.net.pop_front() else {
            if !pump.finish_io(A) && !pump.finish_io(B) && !pump.finish_io(C) {
                break;
            }
            continue;
        };
        let diff = matches!(flying.msg, ZabMsg::Diff { .. });
        pump.deliver(flying);
        if diff && value < 8 {
            value += 1;
            pump.put(A, 0, value);
        }
    }
    pump.settle();
    assert_eq!(value, 8, "proposals were made while the DIFF was under way");
    assert_eq!(applied_values(&pump, C), [1, 2, 3, 4, 5, 6, 7, 8]);
}

#[test]
fn up_to_date_carries_the_newest_commit() {
    let mut pump = led_by(3, 1);
    pump.isolate(C);
    for value in 1..=3 {
        pump.put(A, 0, value);
    }
    pump.settle();
    pump.cut.clear();
    pump.step(C, Input::Link { peer: A, session: LinkSession(2), up: true });
    pump.settle_until(|f| matches!(f.msg, ZabMsg::UpToDate { .. }));
    let informed =
        in_flight(&pump, A, C, |msg| if let ZabMsg::UpToDate { commit, .. } = msg { Some(*commit) } else { None });
    assert_eq!(informed, [Index(3)]);
}

#[test]
fn a_leader_that_hears_of_a_later_epoch_begins_one_itself() {
    let mut pump = led_by(3, 1);
    // C promised an epoch to B, whose campaign failed.
    let msg = ZabMsg::NewEpoch { epoch: Epoch(7), lifted: true };
    pump.step(C, Input::Message { from: B, link: LinkSession(1), msg });
    pump.net.clear();
    pump.pass(Nanos(T.0 * 2));
    assert_eq!((pump.leader(), pump.view(A).epoch), (Some(A), Epoch(8)));
    let epochs: BTreeSet<Epoch> = [A, B, C].map(|id| current(&pump, id)).into();
    assert_eq!(epochs, BTreeSet::from([Epoch(8)]), "all follow");
}

// Phase 3: broadcast.

#[test]
fn l_3_2_a_transaction_is_committed_by_a_quorum_of_acks() {
    let mut pump = led_by(5, 1);
    pump.put(A, 0, 1);
    pump.settle_until(|f| matches!(f.msg, ZabMsg::Ack { .. }));
    let acks: Vec<_> = pump.net.drain(..).filter(|f| matches!(f.msg, ZabMsg::Ack { .. })).collect();
    let mut acks = acks.into_iter();
    pump.finish_all_io(A);
    pump.deliver(acks.next().unwrap());
    assert_eq!(commit(&pump, A), Index::ZERO, "itself and one more of five");
    pump.deliver(acks.next().unwrap());
    assert_eq!(commit(&pump, A), Index(1));
}

#[test]
fn l_3_1_the_leaders_own_write_counts_when_it_is_durable() {
    let mut pump = led_by(2, 1);
    pump.slow.insert(A);
    pump.put(A, 0, 1);
    pump.settle();
    assert_eq!((last(&pump, B), commit(&pump, A)), (Position::new(1, 1), Index::ZERO));
    pump.slow.clear();
    pump.settle();
    assert_eq!(commit(&pump, A), Index(1));
}

#[test]
fn f_3_2_an_ack_waits_for_the_write() {
    let mut pump = led_by(3, 1);
    pump.slow.extend([B, C]);
    pump.put(A, 0, 1);
    pump.settle();
    assert_eq!((last(&pump, B), commit(&pump, A)), (Position::new(1, 1), Index::ZERO));
    pump.slow.remove(&B);
    pump.settle();
    assert_eq!(commit(&pump, A), Index(1));
}

#[test]
fn a_commit_follows_its_proposal_on_one_channel() {
    let mut pump = led_by(3, 1);
    for value in 1..=3 {
        pump.put(A, 0, value);
        while let Some(flying) = pump.net.pop_front() {
            let ordered = matches!(
                flying.msg,
                ZabMsg::Propose { .. } | ZabMsg::Commit { .. } | ZabMsg::NewLeader { .. } | ZabMsg::UpToDate { .. }
            );
            assert!(!ordered || flying.channel == Channel::Log, "{flying:?}");
            pump.deliver(flying);
            pump.finish_all_io(A);
            pump.finish_all_io(B);
            pump.finish_all_io(C);
        }
    }
    assert_eq!(applied_values(&pump, C), [1, 2, 3]);
}

#[test]
fn f_3_3_a_gap_on_the_line_sends_the_follower_back_to_synchronization() {
    let mut pump = led_by(3, 1);
    pump.put(A, 0, 1);
    pump.net.retain(|f| f.to != C);
    pump.settle();
    pump.put(A, 0, 2);
    pump.settle();
    assert_eq!(applied_values(&pump, C), [1, 2], "the second proposal showed that the first was missing");
    assert_eq!(pump.view(C).leader, Some(A));
}

#[test]
fn the_last_frame_of_a_line_may_be_rejected_as_well() {
    let mut pump = led_by(3, 1);
    pump.cut.insert((A, C));
    pump.put(A, 0, 1);
    pump.settle();
    pump.cut.clear();
    assert_eq!(last(&pump, C), Position::ZERO);
    pump.pass(T);
    assert_eq!(applied_values(&pump, C), [1], "nothing followed it: the leader noticed");
}

#[test]
fn z_10_an_acknowledgement_of_another_synchronization_is_not_counted() {
    let mut pump = led_by(3, 1);
    pump.isolate(C);
    pump.put(A, 0, 1);
    pump.settle_until(|f| matches!(f.msg, ZabMsg::Ack { .. }));
    pump.finish_all_io(A);
    let ack = pump.net.pop_front().unwrap();
    pump.step(A, Input::Link { peer: B, session: LinkSession(2), up: true });
    pump.net.clear();
    pump.deliver(ack.clone());
    assert_eq!(commit(&pump, A), Index::ZERO, "of an ended session");
    let ZabMsg::Ack { epoch, index, .. } = ack.msg else { panic!("{ack:?}") };
    let foreign = ZabMsg::Ack { epoch, sync: SyncId::default(), index };
    pump.step(A, Input::Message { from: B, link: LinkSession(2), msg: foreign });
    assert_eq!(commit(&pump, A), Index::ZERO);
    pump.pass(T);
    assert_eq!(commit(&pump, A), Index(1), "B came back through discovery");
}

#[test]
fn z_9_a_counter_at_its_end_begins_a_new_epoch() {
    let mut pump = Pump::with(3, |cfg| cfg.zxid_counter_max = 2);
    pump.elect_this(1);
    pump.put(A, 0, 1);
    pump.put(A, 0, 2);
    assert_eq!(pump.view(A).detail.zxid, Some(Zxid { epoch: Epoch(1), counter: 2 }));
    let third = pump.put(A, 0, 3);
    assert_eq!(outcome(&pump, third), Some(ProposeOutcome::Rejected(ProposeError::Transferring)));
    pump.settle();
    assert_eq!((pump.role(A), pump.view(A).epoch), (Role::Leader, Epoch(2)), "the same leader, a new epoch");
    pump.put(A, 0, 3);
    pump.settle();
    assert_eq!(pump.view(A).detail.zxid, Some(Zxid { epoch: Epoch(2), counter: 1 }));
    assert_eq!(applied_values(&pump, C), [1, 2, 3], "and nothing is lost");
}

#[test]
fn a_leader_without_a_quorum_steps_down() {
    let mut pump = led_by(3, 1);
    pump.isolate(A);
    pump.pass(Nanos::from_millis(1_500));
    assert_ne!(pump.role(A), Role::Leader);
    let rejected = pump.put(A, 0, 1);
    assert_eq!(outcome(&pump, rejected), Some(ProposeOutcome::Rejected(ProposeError::NotLeader { leader: None })));
}

#[test]
fn a_new_link_session_sends_the_follower_back_to_discovery_with_its_leader() {
    let mut pump = led_by(3, 1);
    pump.step(B, Input::Link { peer: A, session: LinkSession(2), up: true });
    let asked = in_flight(&pump, B, A, |msg| matches!(msg, ZabMsg::Cepoch { .. }).then_some(()));
    assert_eq!(asked.len(), 1);
    pump.settle();
    pump.put(A, 0, 1);
    pump.settle();
    assert_eq!((pump.view(B).epoch, applied_values(&pump, B)), (Epoch(1), vec![1]), "in the same epoch");
}

// Observers.

fn with_observer() -> Pump {
    let mut pump = led_by(3, 1);
    pump.add(4, None, |_| {});
    pump.change(A, ConfigChange::AddLearner(D));
    pump.pass(T);
    pump
}

#[test]
fn an_observer_gets_only_committed_entries_and_counts_for_no_quorum() {
    let mut pump = with_observer();
    assert_eq!(pump.role(D), Role::Learner);
    pump.isolate(B);
    pump.isolate(C);
    pump.put(A, 0, 1);
    pump.settle();
    assert_eq!(commit(&pump, A), Index(1), "the change; the transaction has one voter of three");
    assert_eq!(last(&pump, D).index, Index(1), "and the observer was not told of it");
    pump.cut.clear();
    pump.pass(T);
    assert_eq!(applied_values(&pump, D), [1]);
}

// Reconfiguration (ATC 2012).

#[test]
fn a_change_is_in_force_when_it_commits_and_not_before() {
    let mut pump = with_observer();
    pump.slow.extend([B, C, D]);
    pump.change(A, ConfigChange::Promote(D));
    pump.settle();
    assert!(!pump.view(A).config.voters.contains(&D));
    assert_eq!(pump.view(A).detail.pending.map(|(_, config)| config.voters.len()), Some(4));
    pump.slow.clear();
    pump.settle();
    assert!(pump.view(A).config.voters.contains(&D));
    assert!(pump.view(C).config.voters.contains(&D));
}

#[test]
fn a_change_is_committed_by_a_quorum_of_the_old_and_of_the_new() {
    // From {A} to {A, B}: a quorum of the old configuration is not enough.
    let mut pump = Pump::new(1);
    pump.pass(T);
    pump.add(2, None, |_| {});
    pump.change(A, ConfigChange::AddLearner(B));
    pump.pass(T);
    pump.slow.insert(B);
    pump.change(A, ConfigChange::Promote(B));
    pump.settle();
    assert_eq!(commit(&pump, A), Index(1), "the old quorum, A, holds it; the new one, A and B, does not");
    pump.slow.clear();
    pump.settle();
    assert_eq!(commit(&pump, A), Index(2));
    // And back: {A, B} to {A}. The new one alone is not enough.
    pump.slow.insert(B);
    pump.change(A, ConfigChange::Remove(B));
    pump.settle();
    assert_eq!(commit(&pump, A), Index(2), "the new quorum, A, holds it; the old one, A and B, does not");
    pump.slow.clear();
    pump.settle();
    assert_eq!(commit(&pump, A), Index(3));
}

#[test]
fn entries_after_a_change_wait_for_it_and_use_the_new_quorum() {
    let mut pump = with_observer();
    pump.slow.extend([C, D]);
    pump.change(A, ConfigChange::Promote(D));
    pump.put(A, 0, 1);
    pump.settle();
    assert_eq!(commit(&pump, A), Index(1), "two of three, but two of four");
    pump.slow.remove(&D);
    pump.settle();
    assert_eq!(commit(&pump, A), Index(3));
}

#[test]
fn one_change_at_a_time() {
    let mut pump = with_observer();
    pump.slow.extend([B, C, D]);
    pump.change(A, ConfigChange::Promote(D));
    let second = pump.change(A, ConfigChange::Remove(C));
    assert!(pump.notifications.contains(&(A, Notification::Admin(second, Err(AdminError::InProgress)))));
}

#[test]
fn a_prospective_leader_asks_a_quorum_of_every_configuration_that_may_be_in_force() {
    let mut pump = with_observer();
    // The change from {A, B, C} to {A, B, C, D} is with B alone when A dies.
    pump.slow.extend([C, D]);
    pump.change(A, ConfigChange::Promote(D));
    pump.settle();
    pump.crash(A, 0);
    pump.crash(D, 0);
    pump.slow.clear();
    pump.pass(Nanos(T.0 * 3));
    assert_eq!(pump.leader(), None, "B and C are two of three, but two of four, and the change may be in effect");
    pump.restart(D);
    pump.pass(Nanos(T.0 * 2));
    let leader = pump.leader().unwrap();
    assert!(pump.view(leader).config.voters.contains(&D), "the change was in the best history");
}

/// The summary of the best history does not say which entries precede its commit. If the candidate truncated its own
/// on that account, the old voters would forget the change that has replaced them.
#[test]
fn a_failed_pull_keeps_the_change_that_the_candidate_has_acknowledged() {
    let mut pump = with_observer();
    // A and C commit the change from {A, B, C} to {A, C, D}. C does not learn of the commit, nor of the next one.
    pump.isolate(B);
    pump.change(A, ConfigChange::Replace { old: B, new: D });
    pump.settle_until(|f| f.to == C && !matches!(f.msg, ZabMsg::Propose { .. }));
    pump.isolate(C);
    pump.put(A, 0, 1);
    pump.settle();
    assert_eq!((commit(&pump, C), last(&pump, C).index, commit(&pump, D)), (Index(1), Index(2), Index(3)));

    pump.crash(A, 0);
    pump.cut.clear();
    pump.campaign(3);
    pump.settle_until(|f| matches!(f.msg, ZabMsg::Pull { .. }));
    assert!(pump.net.iter().any(|f| (f.from, f.to) == (C, D)), "C pulls from D");
    pump.isolate(D);
    pump.pass(Nanos(T.0 * 5));
    assert_eq!(pump.leader(), None, "B and C are a quorum only of the old configuration");

    pump.cut.clear();
    pump.pass(Nanos(T.0 * 5));
    assert_eq!(applied_values(&pump, C), [1]);
}

#[test]
fn a_leader_that_is_removed_transfers_leadership() {
    let mut pump = led_by(3, 1);
    let asked = pump.change(A, ConfigChange::Remove(A));
    pump.settle();
    assert!(pump.notifications.contains(&(A, Notification::Admin(asked, Ok(())))));
    let place = pump.view(A).commit;
    assert_eq!(pump.leader(), Some(A), "B and C have not said yet that they know");
    assert!(pump.view(A).applied < place, "its owner would end");
    pump.pass(T);
    let leader = pump.leader().unwrap();
    assert_ne!(leader, A);
    assert_eq!(pump.view(A).applied, place);
    pump.put(leader, 0, 1);
    pump.settle();
    assert_eq!(pump.view(leader).config, Configuration::of([B, C]));
    pump.pass(Nanos::from_secs(20));
    assert_eq!(pump.leader(), Some(leader), "the removed replica causes no election");
}

#[test]
fn a_replacement_is_one_change() {
    let mut pump = with_observer();
    pump.crash(C, 0);
    pump.change(A, ConfigChange::Replace { old: C, new: D });
    pump.settle();
    assert_eq!(pump.view(A).config, Configuration::of([A, B, D]));
}

// Transfer, reads, amnesia.

#[test]
fn a_transfer_needs_an_up_to_date_target_and_ends_at_its_deadline() {
    let mut pump = led_by(3, 1);
    pump.put(A, 0, 1);
    pump.settle();
    let asked = pump.admin(A, AdminOp::Transfer { to: Some(C) });
    pump.settle();
    assert_eq!((pump.leader(), pump.view(C).epoch), (Some(C), Epoch(2)));
    assert!(pump.notifications.contains(&(A, Notification::Admin(asked, Ok(())))));
    pump.isolate(A);
    let asked = pump.admin(C, AdminOp::Transfer { to: Some(A) });
    let rejected = pump.put(C, 0, 2);
    assert_eq!(outcome(&pump, rejected), Some(ProposeOutcome::Rejected(ProposeError::Transferring)));
    pump.pass(T);
    assert!(pump.notifications.contains(&(C, Notification::Admin(asked, Err(AdminError::TimedOut)))));
    pump.put(C, 0, 3);
    pump.settle();
    assert_eq!(applied_values(&pump, B), [1, 3]);
}

#[test]
fn a_read_waits_for_a_round_of_pings_and_a_followers_read_for_its_leaders() {
    let mut pump = led_by(3, 1);
    pump.put(A, 0, 1);
    pump.settle();
    for id in [A, B] {
        let read = pump.read(id);
        assert!(
            !pump
                .notifications
                .iter()
                .any(|(_, notification)| matches!(notification, Notification::Read(r, _) if *r == read)),
            "unproved"
        );
        pump.settle();
        assert!(pump.notifications.contains(&(id, Notification::Read(read, Ok(Index(1))))));
    }
    pump.isolate(A);
    let read = pump.read(A);
    pump.settle();
    assert!(
        !pump
            .notifications
            .iter()
            .any(|(_, notification)| matches!(notification, Notification::Read(r, Ok(_)) if *r == read)),
        "no follower responds"
    );
}

#[test]
fn a_lease_lasts_as_long_as_a_quorum_withholds_its_votes() {
    let mut pump = Pump::with(3, |cfg| cfg.read = ReadMode::Lease);
    pump.elect_this(1);
    pump.pass(Nanos::from_millis(500));
    let until = pump.view(A).lease.expect("a quorum answered");
    assert!(until > pump.now);
    let read = pump.read(A);
    assert!(
        pump.notifications
            .iter()
            .any(|(_, notification)| matches!(notification, Notification::Read(r, Ok(_)) if *r == read)),
        "immediately"
    );
    pump.isolate(A);
    // The promise not to vote holds until it expires, even across a restart.
    for id in [B, C] {
        pump.crash(id, 0);
        pump.restart(id);
    }
    while pump.now < until {
        pump.pass(Nanos::from_millis(50));
        assert_eq!(
            pump.leader().filter(|leader| *leader != A),
            None,
            "at {:?}, the lease lasts to {until:?}",
            pump.now
        );
    }
    pump.pass(Nanos(T.0 * 2));
    assert!(pump.leader().is_some_and(|leader| leader != A));
}

#[test]
fn the_loss_of_acknowledged_entries_is_detected() {
    let mut pump = led_by(3, 1);
    pump.put(A, 0, 1);
    pump.settle();
    let blank = Pump::new(3);
    let mut lost = blank.nodes[&B].clone();
    lost.cfg.boot += 9;
    pump.nodes.insert(B, lost);
    pump.pass(T);
    assert!(pump.notifications.contains(&(B, Notification::LogLost)));
    pump.crash(A, 0);
    pump.pass(Nanos(T.0 * 4));
    assert_eq!(pump.leader(), None, "it gives no promise and takes no history any more");
}

// Partial partitions: a leader, and commits, within four election timeouts.

/// Cuts every link but these, lets four longest election timeouts pass, and expects a leader that commits.
fn recovers(pump: &mut Pump, links: &[(NodeId, NodeId)]) -> NodeId {
    let all: Vec<NodeId> = pump.nodes.keys().copied().collect();
    for (a, b) in all.iter().flat_map(|a| all.iter().map(move |b| (*a, *b))) {
        if !links.contains(&(a, b)) && !links.contains(&(b, a)) {
            pump.cut.insert((a, b));
        }
    }
    let before = pump.notifications.len();
    let end = pump.now.after(Nanos(T.0 * 4));
    let mut value = 1_000;
    while pump.now < end {
        pump.pass(Nanos::from_millis(100));
        for id in all.iter().copied().filter(|id| pump.nodes[id].is_up()).collect::<Vec<_>>() {
            if pump.role(id) == Role::Leader {
                value += 1;
                pump.put(id, 0, value);
                pump.settle();
                let done = |(_, notification): &(NodeId, Notification)| matches!(notification, Notification::Applied(e) if triune_consensus::world::value_of(e) == Some(value));
                if pump.notifications[before..].iter().any(done) {
                    return id;
                }
            }
        }
    }
    panic!("no commit within 4 T");
}

#[test]
fn quorum_loss_the_one_that_reaches_a_quorum_leads() {
    // The leader, E, keeps one link; only C reaches everybody.
    let mut pump = led_by(5, 5);
    pump.put(E, 0, 1);
    pump.settle();
    let leader = recovers(&mut pump, &[(C, A), (C, B), (C, D), (C, E)]);
    assert_eq!(leader, C);
}

#[test]
fn constrained_the_one_that_reaches_a_quorum_leads_with_an_older_history() {
    let mut pump = led_by(5, 5);
    pump.isolate(C);
    pump.put(E, 0, 1);
    pump.settle();
    assert_eq!((commit(&pump, E), last(&pump, C)), (Index(1), Position::ZERO), "C is behind");
    pump.cut.clear();
    // E is gone; only C reaches a quorum, and is missing what is committed.
    let leader = recovers(&mut pump, &[(C, A), (C, B), (C, D)]);
    assert_eq!(leader, C);
    assert_eq!(applied_values(&pump, C).first(), Some(&1), "the pull rule");
}

#[test]
fn constrained_the_one_that_reaches_a_quorum_pulls_a_snapshot_where_the_rest_is_released() {
    let mut pump = Pump::with(5, |cfg| cfg.keep_bytes = 0);
    pump.elect_this(5);
    pump.isolate(C);
    for value in 1..=3 {
        pump.put(E, 0, value);
    }
    pump.settle();
    for id in [A, B, D, E] {
        pump.checkpoint(id);
    }
    pump.settle();
    pump.cut.clear();
    assert_eq!((pump.view(A).base.index, last(&pump, C)), (Index(3), Position::ZERO));
    let leader = recovers(&mut pump, &[(C, A), (C, B), (C, D)]);
    assert_eq!(leader, C);
}

/// A leads. C has missed a write, which `holder` has compacted away.
fn lagging_behind_the_snapshot_of(holder: NodeId) -> Pump {
    lagging_with(holder, |_| {})
}

fn lagging_with(holder: NodeId, tune: impl Fn(&mut Config)) -> Pump {
    let mut pump = Pump::with(3, |cfg| {
        cfg.keep_bytes = 0;
        tune(cfg);
    });
    pump.elect_this(1);
    pump.isolate(C);
    pump.put(A, 0, 1);
    pump.settle();
    pump.checkpoint(holder);
    pump.settle();
    pump.cut.clear();
    pump
}

#[test]
fn a_candidate_that_cannot_store_the_snapshot_lets_another_win() {
    let mut pump = lagging_behind_the_snapshot_of(B);
    pump.isolate(A);
    pump.campaign(3);
    pump.settle_until(|flying| matches!(flying.msg, ZabMsg::Chunk { .. }));
    assert!(pump.role(C) == Role::Candidate && !pump.net.is_empty(), "C pulls a snapshot");

    pump.net.clear();
    let position = last(&pump, B);
    pump.step(C, Input::Snapshot(SnapshotEvent::Failed { position }));
    pump.pass(T);
    assert_eq!(pump.view(C).leader, Some(B));
}

/// Lets C campaign without A. B's state machine needs 2 s to take a snapshot, or to read a batch of the log.
fn assert_wins_with_a_slow_source(mut pump: Pump) {
    pump.isolate(A);
    pump.busy.insert(B);
    pump.campaign(3);
    pump.settle();
    for _ in 0..10 {
        let Some(response) = pump.nodes.get_mut(&B).unwrap().local.pop_front() else { break };
        if matches!(response, Input::Snapshot(SnapshotEvent::Taken(_)) | Input::Entries { .. }) {
            pump.pass(T);
        }
        pump.step(B, response);
        pump.settle();
    }
    assert_eq!(pump.leader(), Some(C));
}

#[test]
fn a_candidate_waits_for_a_snapshot_that_is_slow_to_take() {
    for election_min in [300, 700, 1_000].map(Nanos::from_millis) {
        assert_wins_with_a_slow_source(lagging_with(B, |cfg| cfg.election_min = election_min));
    }
}

#[test]
fn a_candidate_waits_for_entries_that_are_slow_to_read() {
    let mut pump = lagging_behind_the_snapshot_of(A);
    // A restart empties the cache.
    pump.crash(B, 0);
    pump.restart(B);
    assert_wins_with_a_slow_source(pump);
}

#[test]
fn a_candidate_gets_a_second_snapshot_if_the_log_after_the_first_is_compacted() {
    let mut pump = lagging_behind_the_snapshot_of(B);
    pump.isolate(C);
    pump.put(A, 0, 2);
    pump.settle();
    // B applies the second write again, but only after it has taken the snapshot.
    pump.crash(B, 0);
    pump.restart(B);
    pump.busy.insert(B);
    pump.pass(Nanos::from_millis(500));
    pump.cut.clear();
    pump.isolate(A);
    pump.campaign(3);
    pump.settle();

    pump.busy.clear();
    pump.settle_until(|flying| matches!(flying.msg, ZabMsg::Chunk { .. }));
    pump.checkpoint(B);
    pump.nodes.get_mut(&B).unwrap().force_compact();
    pump.finish_all_io(B);
    let sent = in_flight(&pump, B, C, |msg| match msg {
        ZabMsg::Chunk { position, .. } => Some(position.index),
        _ => None,
    });
    assert_eq!((sent, pump.view(B).base.index), (vec![Index(1)], Index(2)));

    pump.settle();
    pump.pass(T);
    assert_eq!(pump.leader(), Some(C));
}

#[test]
fn a_follower_that_cannot_take_a_snapshot_lets_another_win() {
    let mut pump = lagging_behind_the_snapshot_of(B);
    pump.isolate(A);
    pump.busy.insert(B);
    pump.campaign(3);
    pump.settle();
    assert!(pump.role(C) == Role::Candidate && !pump.nodes[&B].local.is_empty(), "C pulls a snapshot");

    // Only the link between A and C stays down, so C has no other source.
    pump.cut = BTreeSet::from([(A, C), (C, A)]);
    for _ in 0..200 {
        pump.pass(Nanos::from_millis(100));
        while let Some(mut response) = pump.nodes.get_mut(&B).unwrap().local.pop_front() {
            if let Input::Snapshot(SnapshotEvent::Taken(meta)) = &mut response {
                *meta = None;
            }
            pump.step(B, response);
        }
        pump.settle();
    }
    pump.put(pump.leader().expect("a leader"), 0, 2);
    pump.settle();
    assert_eq!(applied_values(&pump, A), [1, 2]);
}

#[test]
fn a_new_leader_drops_the_snapshot_that_it_was_receiving() {
    let mut pump = lagging_behind_the_snapshot_of(A);
    for _ in 0..10 {
        pump.now = pump.now.after(Nanos::from_millis(100));
        pump.step(A, Input::Timeout);
        pump.settle_until(|flying| matches!(flying.msg, ZabMsg::Chunk { .. }));
    }
    assert!(pump.view(C).detail.receiving_snapshot);

    pump.net.clear();
    pump.isolate(A);
    pump.elect_this(3);
    assert!(!pump.view(C).detail.receiving_snapshot);
}

#[test]
fn chained_the_leader_stays_or_moves_once() {
    let mut pump = led_by(3, 1);
    let leader = recovers(&mut pump, &[(A, B), (B, C)]);
    let epoch = pump.view(leader).epoch;
    pump.pass(Nanos::from_secs(30));
    assert_eq!((pump.leader(), pump.view(leader).epoch), (Some(leader), epoch), "and nothing moves any more");
    // A chain of five, with the leader at one end.
    let mut pump = led_by(5, 1);
    let leader = recovers(&mut pump, &[(A, B), (B, C), (C, D), (D, E)]);
    let epoch = pump.view(leader).epoch;
    pump.pass(Nanos::from_secs(30));
    assert_eq!((pump.leader(), pump.view(leader).epoch), (Some(leader), epoch));
}

// Beyond the paper: forcing a single-member cluster from a survivor.

#[test]
fn a_survivor_is_made_the_sole_voter_serves_with_its_whole_history_and_takes_observers_in() {
    const NEW: NodeId = NodeId(77);
    let mut pump = led_by(3, 1);
    pump.put(A, 0, 1);
    pump.settle();
    // The last entry is on B's disk, but no other replica learns that.
    pump.isolate(C);
    pump.cut.insert((B, A));
    pump.put(A, 0, 2);
    pump.settle();
    assert_eq!((commit(&pump, A), last(&pump, B).index), (Index(1), Index(2)));
    [A, B, C].into_iter().for_each(|id| pump.crash(id, 0));
    pump.cut.clear();

    let mut node = pump.nodes.remove(&B).unwrap();
    let forced = force_sole_voter(node.cfg.group, node.image.recovered(None, node.formed.clone()), NEW, Bytes::new());
    node.image.write(forced.unwrap().batch.unwrap());
    node.cfg.node = NEW;
    pump.nodes.insert(NEW, node);
    pump.restart(NEW);
    pump.pass(T);
    assert_eq!((pump.role(NEW), current(&pump, NEW)), (Role::Leader, Epoch(3)), "2 is the forced epoch");
    let proposal = pump.put(NEW, 0, 3);
    pump.settle();
    assert!(matches!(outcome(&pump, proposal), Some(ProposeOutcome::Accepted(_))));
    assert_eq!(applied_values(&pump, NEW), [1, 2, 3], "entries that were in doubt are kept");

    pump.add(4, None, |_| ());
    pump.change(NEW, ConfigChange::AddLearner(D));
    pump.pass(T);
    assert_eq!((pump.role(D), applied_values(&pump, D)), (Role::Learner, vec![1, 2, 3]));
    pump.change(NEW, ConfigChange::Promote(D));
    pump.pass(T);
    assert_eq!(pump.view(D).config, Configuration::of([NEW, D]));
    pump.slow.insert(D);
    pump.put(NEW, 0, 4);
    pump.settle();
    assert_eq!(applied_values(&pump, NEW).last(), Some(&3), "it votes: nothing commits without it");
    pump.slow.clear();
    pump.settle();
    assert_eq!(applied_values(&pump, D), [1, 2, 3, 4]);
}

/// A leader adopts the best history from its followers, so each must be able to send payloads.
#[test]
fn witnesses_are_rejected() {
    let system = QuorumSystem { witnesses: [C].into(), ..QuorumSystem::default() };
    let formed = Some(Configuration::of([A, B, C]).with_quorums(system.clone()));
    let from = Recovered { formed, ..Recovered::default() };
    let rejected = Zab::recover(Config::new(GroupId(0), A, 1), Nanos::ZERO, from);
    assert_eq!(rejected.err(), Some(RecoverError::Quorums(QuorumError::Witnesses)));

    let mut pump = led_by(3, 1);
    pump.add(4, None, |_| {});
    pump.change(A, ConfigChange::AddLearner(D));
    pump.settle();
    let system = QuorumSystem { witnesses: [D].into(), ..system };
    let id = pump.change(A, ConfigChange::Quorums(Box::new(system)));
    let rejected = AdminError::Quorums(QuorumError::Witnesses);
    assert!(
        pump.notifications
            .iter()
            .any(|(_, notification)| *notification == Notification::Admin(id, Err(rejected.clone())))
    );
}
