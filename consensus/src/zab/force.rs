//! Disaster recovery for Zab: turns a stopped replica into a single-member cluster after its quorum is lost.
//! `parts::force` builds the write, and this file supplies the hard state.
//!
//! The new configuration is the first transaction of an epoch above all that were promised here, and the node is the
//! leader of that epoch. The accepted epoch (f.p), the transaction and the current epoch (f.a) become durable in one
//! write, so f.a never refers to an incomplete history (Z4). The old log becomes the committed initial history of that
//! epoch. At the next start, the node elects itself in the following epoch.

use bytes::Bytes;
use triune_transport::{GroupId, NodeId};

use super::hard_state::HardState;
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
        let HardState { accepted, committed, repair, configs, .. } = HardState::decode(bytes)?;
        Ok(PriorState { epoch: accepted, committed, repair_target: repair, configs })
    };
    force(group, from, node, context, decode_state, |at, configs| {
        // Promises to the old cluster's leader no longer apply.
        HardState {
            accepted: at.epoch,
            promised: Some(node),
            current: at.epoch,
            committed: at.index,
            configs,
            ..HardState::default()
        }
        .encode()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::written;
    use crate::zab::Zab;
    use crate::{Config, ConfigEntry, Configuration, Effect, Effects, Input, Protocol as _, Role, SnapshotDescriptor};
    use triune_storage::{Epoch, EpochRange, Index, IoSeq, Position};
    use triune_transport::Nanos;

    const GROUP: GroupId = GroupId(3);
    const NEW: NodeId = NodeId(77);

    fn run(epoch: u64, first: u64, last: u64) -> EpochRange {
        EpochRange { epoch: Epoch(epoch), first: Index(first), last: Index(last) }
    }

    /// A survivor of three: promised epoch 6, adopted the history of 4; entries 1 to 9, known committed up to 6, a
    /// change of the configuration at 8.
    fn survivor() -> Recovered {
        let configs = vec![
            (Index(0), Configuration::of([1, 2, 3].map(NodeId))),
            (Index(8), Configuration::of([1, 2, 3, 4].map(NodeId))),
        ];
        let state = HardState {
            accepted: Epoch(6),
            promised: Some(NodeId(2)),
            current: Epoch(4),
            committed: Index(6),
            vote_delay: Nanos::from_secs(1),
            repair: Index::ZERO,
            configs,
        };
        Recovered {
            state: Some(state.encode()),
            runs: vec![run(2, 1, 5), run(4, 6, 9)],
            last_seq: IoSeq(12),
            ..Recovered::default()
        }
    }

    fn force(from: &Recovered) -> Forced {
        force_sole_voter(GROUP, from.clone(), NEW, Bytes::from_static(b"why")).unwrap()
    }

    #[test]
    fn every_entry_stays_and_both_epochs_pass_every_promise_in_one_write() {
        let before = survivor();
        let forced = force(&before);
        assert_eq!((forced.at, forced.commit), (Position::new(7, 10), Index(6)));
        assert_eq!(forced.was, Configuration::of([1, 2, 3, 4].map(NodeId)));
        let batch = forced.batch.unwrap();
        assert_eq!((batch.reset, batch.truncate_from, batch.seq), (None, None, IoSeq(13)));
        let entry = ConfigEntry::decode(batch.entries[0].head.clone()).unwrap();
        assert_eq!(entry, ConfigEntry { config: Configuration::of([NEW]), context: Bytes::from_static(b"why") });
        let state = HardState::decode(batch.state.unwrap()).unwrap();
        assert_eq!((state.accepted, state.promised, state.current), (Epoch(7), Some(NEW), Epoch(7)));
        assert_eq!((state.committed, state.vote_delay), (Index(10), Nanos::ZERO), "old lease promises are dropped");
    }

    #[test]
    fn the_replica_elects_itself_and_sends_nothing_to_the_old_cluster() {
        let before = survivor();
        let batch = force(&before).batch.unwrap();
        let mut zab = Zab::recover(Config::new(GROUP, NEW, 9), Nanos::ZERO, written(GROUP, &before, &batch)).unwrap();
        zab.check_invariants();
        assert_eq!(zab.state().commit, Index(10), "all of it is committed, the new configuration included");
        let (mut out, mut inputs) = (Effects::default(), vec![Input::Timeout]);
        while let Some(input) = inputs.pop() {
            zab.step(Nanos::from_secs(1), input, &mut out);
            zab.check_invariants();
            for effect in out.drain() {
                assert!(!matches!(effect, Effect::Send { .. }), "{effect:?}");
                if let Effect::Persist(batch) = effect {
                    inputs.push(Input::Persisted(batch.seq));
                }
            }
        }
        assert_eq!((zab.state().role, zab.state().current), (Role::Leader, Epoch(8)));
    }

    #[test]
    fn forcing_is_idempotent() {
        let before = survivor();
        let after = written(GROUP, &before, &force(&before).batch.unwrap());
        let again = force(&after);
        assert_eq!((again.batch, again.at), (None, Position::new(7, 10)));
        let other = force_sole_voter(GROUP, after, NodeId(78), Bytes::new()).unwrap();
        assert_eq!(other.at, Position::new(8, 11), "another id is another recovery");
    }

    #[test]
    fn a_state_ahead_of_its_log_is_kept_and_the_log_begins_after_it() {
        let config = Configuration::of([1, 2, 3].map(NodeId));
        let descriptor = SnapshotDescriptor { position: Position::new(4, 20), config, config_index: Index(0) };
        let before = Recovered { applied: Some(descriptor), ..survivor() };
        let forced = force(&before);
        let batch = forced.batch.unwrap();
        assert_eq!((batch.reset, forced.at), (Some(Position::new(4, 20)), Position::new(7, 21)));
        let zab = Zab::recover(Config::new(GROUP, NEW, 9), Nanos::ZERO, written(GROUP, &before, &batch)).unwrap();
        zab.check_invariants();
        assert_eq!((zab.state().applied, zab.state().commit), (Index(20), Index(21)));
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
