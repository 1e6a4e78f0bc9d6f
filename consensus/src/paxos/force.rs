//! Disaster recovery for Paxos: turns a stopped replica into a single-member cluster after its quorum is lost.
//! `parts::force` builds the write, and this file supplies the hard state. Ballots are written as configuration.n.rank
//! (see `ballot`).
//!
//! ```text
//! ballot   … c.n.r (the last promised ballot)         │ (c+1).0.1     │ (c+2).0.0
//!            all that was accepted, decided now       │ the stop-sign │ the ground of the configuration {node}
//! ```
//! 1. The stop-sign's ballot is above all that were ever promised here, and it is unused, because proposers use n ≥ 1.
//!    It belongs to the configuration after c, since the log may end with an undecided stop-sign of c (α = 0).
//! 2. The same write decides the stop-sign, so the node has promised and accepted the next ground ballot (P4). At
//!    startup it campaigns with the first ballot above that.

use bytes::Bytes;
use triune_transport::{GroupId, NodeId};

use super::{ballot, hard_state::HardState};
use crate::parts::{Forced, PriorState, force};
use crate::{RecoverError, Recovered};

/// Makes `node` the only voter of `group`, given the contents of a stopped replica's disk. `context` goes into the new
/// configuration entry.
///
/// Use it only when the old quorum is permanently lost. The caller makes the returned write durable.
///
/// # Errors
/// As [`crate::Protocol::recover`]. A corrupt or inconsistent log is rejected.
pub fn force_sole_voter(group: GroupId, from: Recovered, node: NodeId, context: Bytes) -> Result<Forced, RecoverError> {
    let decode_state = |bytes| {
        let HardState { promised, decided, repair, configs, .. } = HardState::decode(bytes)?;
        Ok(PriorState {
            // `force` gives the stop-sign the next ballot after this one, which is (c+1).0.1.
            epoch: ballot::ground(ballot::config_of(promised) + 1),
            committed: decided,
            repair_target: repair,
            configs,
        })
    };
    force(group, from, node, context, decode_state, |at, configs| {
        let ground = ballot::ground(ballot::config_of(at.epoch) + 1);
        // Promises to the old cluster's leader no longer apply.
        HardState { promised: ground, accepted: ground, decided: at.index, configs, ..HardState::default() }.encode()
    })
}

#[cfg(test)]
mod tests {
    use triune_storage::{Epoch, EpochRange, Index, IoSeq, Position};
    use triune_transport::Nanos;

    use super::*;
    use crate::parts::written;
    use crate::paxos::Paxos;
    use crate::{Config, ConfigEntry, Configuration, Effect, Effects, Input, Protocol as _, Role, SnapshotDescriptor};

    const GROUP: GroupId = GroupId(3);
    const NEW: NodeId = NodeId(77);

    /// Builds a ballot from its parts.
    fn drawn(config: u64, n: u64, rank: u64) -> Epoch {
        Epoch(ballot::ground(config).0 | n << 8 | rank)
    }

    fn run(epoch: Epoch, first: u64, last: u64) -> EpochRange {
        EpochRange { epoch, first: Index(first), last: Index(last) }
    }

    fn before_and_after() -> [Configuration; 2] {
        [Configuration::of([1, 2, 3].map(NodeId)), Configuration::of([1, 2, 3, 4].map(NodeId))]
    }

    /// A survivor of three that promised 1.9.2 and accepted the log of 1.4.0: entries 1 to 9, known decided up to 6,
    /// the last an undecided stop-sign.
    fn survivor() -> Recovered {
        let [before, after] = before_and_after();
        let state = HardState {
            promised: drawn(1, 9, 2),
            accepted: drawn(1, 4, 0),
            decided: Index(6),
            vote_delay: Nanos::from_secs(1),
            repair: Index::ZERO,
            configs: vec![(Index(0), before), (Index(9), after)],
        };
        Recovered {
            state: Some(state.encode()),
            runs: vec![run(drawn(1, 1, 1), 1, 5), run(drawn(1, 4, 0), 6, 9)],
            last_seq: IoSeq(12),
            ..Recovered::default()
        }
    }

    fn force(from: &Recovered) -> Forced {
        force_sole_voter(GROUP, from.clone(), NEW, Bytes::from_static(b"why")).unwrap()
    }

    #[test]
    fn every_entry_stays_and_is_decided_with_the_stop_sign_in_one_write() {
        let before = survivor();
        let forced = force(&before);
        assert_eq!(forced.at, Position { epoch: drawn(2, 0, 1), index: Index(10) });
        assert_eq!((forced.was, forced.commit), (before_and_after()[1].clone(), Index(6)));
        let batch = forced.batch.unwrap();
        assert_eq!((batch.reset, batch.truncate_from, batch.seq), (None, None, IoSeq(13)));
        let entry = ConfigEntry::decode(batch.entries[0].head.clone()).unwrap();
        assert_eq!(entry, ConfigEntry { config: Configuration::of([NEW]), context: Bytes::from_static(b"why") });
        let state = HardState::decode(batch.state.unwrap()).unwrap();
        assert_eq!((state.promised, state.accepted), (ballot::ground(3), ballot::ground(3)));
        assert_eq!((state.decided, state.vote_delay), (Index(10), Nanos::ZERO), "old lease promises are dropped");
    }

    #[test]
    fn the_replica_elects_itself_and_sends_nothing_to_the_old_cluster() {
        let before = survivor();
        let batch = force(&before).batch.unwrap();
        let mut paxos =
            Paxos::recover(Config::new(GROUP, NEW, 9), Nanos::ZERO, written(GROUP, &before, &batch)).unwrap();
        paxos.check_invariants();
        assert_eq!(paxos.state().decided, Index(10), "all of it is decided, the stop-sign included");
        let (mut out, mut inputs) = (Effects::default(), vec![Input::Timeout]);
        while let Some(input) = inputs.pop() {
            paxos.step(Nanos::from_secs(1), input, &mut out);
            paxos.check_invariants();
            for effect in out.drain() {
                assert!(!matches!(effect, Effect::Send { .. }), "{effect:?}");
                if let Effect::Persist(batch) = effect {
                    inputs.push(Input::Persisted(batch.seq));
                }
            }
        }
        let state = paxos.state();
        assert_eq!((state.role, state.promised, state.accepted), (Role::Leader, drawn(3, 1, 0), drawn(3, 1, 0)));
    }

    #[test]
    fn forcing_is_idempotent() {
        let before = survivor();
        let after = written(GROUP, &before, &force(&before).batch.unwrap());
        let again = force(&after);
        assert_eq!((again.batch, again.at.index), (None, Index(10)));
        let other = force_sole_voter(GROUP, after, NodeId(78), Bytes::new()).unwrap();
        assert_eq!(other.at, Position { epoch: drawn(4, 0, 1), index: Index(11) }, "another id is another recovery");
    }

    #[test]
    fn a_state_ahead_of_its_log_is_kept_and_the_log_begins_after_it() {
        let [config, _] = before_and_after();
        let position = Position { epoch: drawn(1, 4, 0), index: Index(20) };
        let descriptor = SnapshotDescriptor { position, config, config_index: Index(0) };
        let before = Recovered { applied: Some(descriptor), ..survivor() };
        let batch = force(&before).batch.unwrap();
        assert_eq!((batch.reset, batch.entries[0].position.index), (Some(position), Index(21)));
        let paxos = Paxos::recover(Config::new(GROUP, NEW, 9), Nanos::ZERO, written(GROUP, &before, &batch)).unwrap();
        paxos.check_invariants();
        assert_eq!((paxos.state().applied, paxos.state().decided), (Index(20), Index(21)));
    }

    #[test]
    fn a_replica_that_never_wrote_anything_becomes_a_cluster_of_one() {
        let [formed, _] = before_and_after();
        let before = Recovered { formed: Some(formed.clone()), ..Recovered::default() };
        let forced = force(&before);
        assert_eq!((forced.at.index, &forced.was), (Index(1), &formed));
        let batch = forced.batch.unwrap();
        let paxos = Paxos::recover(Config::new(GROUP, NEW, 9), Nanos::ZERO, written(GROUP, &before, &batch)).unwrap();
        paxos.check_invariants();
        assert_eq!(paxos.configuration(), (Index(1), &Configuration::of([NEW])));
    }

    #[test]
    fn corruption_and_another_protocols_state_are_rejected() {
        let holed = Recovered { holes: vec![(Index(3), Index(4))], ..survivor() };
        let rejected = force_sole_voter(GROUP, holed, NEW, Bytes::new());
        assert_eq!(rejected, Err(RecoverError::Faulty { first: Index(3), last: Index(9) }));
        let mut state = HardState::decode(survivor().state.unwrap()).unwrap();
        state.repair = Index(12);
        let half = Recovered { state: Some(state.encode()), ..survivor() };
        let rejected = force_sole_voter(GROUP, half, NEW, Bytes::new());
        assert_eq!(rejected, Err(RecoverError::Faulty { first: Index(10), last: Index(12) }), "its repair is not done");
        let other = Recovered { state: Some(Bytes::from_static(&[1, 1])), ..survivor() };
        let rejected = force_sole_voter(GROUP, other, NEW, Bytes::new());
        assert_eq!(rejected, Err(RecoverError::OtherProtocol { found: 1 }));
    }
}
