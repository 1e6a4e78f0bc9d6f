//! Disaster recovery for Raft: turns a stopped replica into a single-member cluster after its quorum is lost.
//!
//! `parts::force` builds the write. This file supplies Raft's hard state: the replica has voted for itself in a new
//! term, and has committed its whole log.

use bytes::Bytes;
use triune_storage::Index;
use triune_transport::{GroupId, Nanos, NodeId};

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
        let HardState { term, commit, repair, configs, .. } = HardState::decode(bytes)?;
        Ok(PriorState { epoch: term, committed: commit, repair_target: repair, configs })
    };
    force(group, from, node, context, decode_state, |at, configs| {
        // Promises to the old cluster's leader no longer apply.
        HardState {
            term: at.epoch,
            vote: Some(node),
            commit: at.index,
            vote_delay: Nanos::ZERO,
            repair: Index::ZERO,
            configs,
        }
        .encode()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::written;
    use crate::raft::Raft;
    use crate::{Config, ConfigEntry, Configuration, Effect, Effects, Input, Protocol as _, Role, SnapshotDescriptor};
    use triune_storage::{Epoch, EpochRange, Index, IoSeq, Position};

    const GROUP: GroupId = GroupId(3);
    const NEW: NodeId = NodeId(77);

    fn run(epoch: u64, first: u64, last: u64) -> EpochRange {
        EpochRange { epoch: Epoch(epoch), first: Index(first), last: Index(last) }
    }

    /// A survivor of three: term 4, entries 1 to 9, known committed up to 6, a change to a joint configuration at 8.
    fn survivor() -> Recovered {
        let three = Configuration::of([1, 2, 3].map(NodeId));
        let joint = Configuration { outgoing: three.voters.clone(), ..Configuration::of([1, 2, 4].map(NodeId)) };
        let configs = vec![(Index(0), three), (Index(8), joint)];
        let state = HardState {
            term: Epoch(4),
            vote: Some(NodeId(2)),
            commit: Index(6),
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
    fn every_entry_stays_and_the_replica_leads_alone() {
        let before = survivor();
        let forced = force(&before);
        assert_eq!((forced.at, forced.commit), (Position::new(5, 10), Index(6)));
        assert!(forced.was.is_joint());
        let batch = forced.batch.unwrap();
        assert_eq!((batch.reset, batch.truncate_from), (None, None));
        let entry = ConfigEntry::decode(batch.entries[0].head.clone()).unwrap();
        assert_eq!(entry, ConfigEntry { config: Configuration::of([NEW]), context: Bytes::from_static(b"why") });

        let mut raft = Raft::recover(Config::new(GROUP, NEW, 9), Nanos::ZERO, written(GROUP, &before, &batch)).unwrap();
        raft.check_invariants();
        assert_eq!(raft.state().commit, Index(10), "all of it is committed, the new configuration included");
        let mut out = Effects::default();
        raft.step(Nanos::from_secs(1), Input::Timeout, &mut out);
        let persisted = out.iter().filter_map(|effect| match effect {
            Effect::Persist(batch) => Some(batch.seq),
            _ => None,
        });
        let seq = persisted.max().expect("its own vote is written");
        raft.step(Nanos::from_secs(1), Input::Persisted(seq), &mut out);
        assert_eq!((raft.state().role, raft.state().term), (Role::Leader, Epoch(6)));
        assert!(!out.iter().any(|effect| matches!(effect, Effect::Send { .. })), "it sends nothing to the old cluster");
    }

    #[test]
    fn forcing_is_idempotent() {
        let before = survivor();
        let batch = force(&before).batch.unwrap();
        let after = written(GROUP, &before, &batch);
        let again = force(&after);
        assert_eq!((again.batch, again.at), (None, Position::new(5, 10)));
        let other = force_sole_voter(GROUP, after, NodeId(78), Bytes::new()).unwrap();
        assert_eq!(other.at, Position::new(6, 11), "another id is another recovery");
    }

    #[test]
    fn a_state_ahead_of_its_log_is_kept_and_the_log_begins_after_it() {
        let config = Configuration::of([1, 2, 3].map(NodeId));
        let descriptor = SnapshotDescriptor { position: Position::new(4, 20), config, config_index: Index(0) };
        let before = Recovered { applied: Some(descriptor), ..survivor() };
        let forced = force(&before);
        let batch = forced.batch.unwrap();
        assert_eq!((batch.reset, forced.at), (Some(Position::new(4, 20)), Position::new(5, 21)));
        let raft = Raft::recover(Config::new(GROUP, NEW, 9), Nanos::ZERO, written(GROUP, &before, &batch)).unwrap();
        raft.check_invariants();
        assert_eq!((raft.state().applied, raft.state().commit), (Index(20), Index(21)));
    }

    #[test]
    fn a_replica_that_never_wrote_anything_becomes_a_cluster_of_one() {
        let formed = Some(Configuration::of([1, 2, 3].map(NodeId)));
        let forced = force(&Recovered { formed, ..Recovered::default() });
        assert_eq!(forced.at, Position::new(1, 1));
        assert_eq!(forced.was, Configuration::of([1, 2, 3].map(NodeId)));
    }

    /// A normal start would not need those entries either.
    #[test]
    fn corruption_below_the_applied_index_is_ignored() {
        let config = Configuration::of([1, 2, 3].map(NodeId));
        let descriptor = SnapshotDescriptor { position: Position::new(2, 4), config, config_index: Index(0) };
        let runs = vec![run(2, 1, 2), run(2, 4, 5), run(4, 6, 9)];
        let before = Recovered { runs, holes: vec![(Index(3), Index(3))], applied: Some(descriptor), ..survivor() };
        let forced = force(&before);
        assert_eq!((forced.at, forced.commit), (Position::new(5, 10), Index(6)));
        let after = written(GROUP, &before, &forced.batch.unwrap());
        let raft = Raft::recover(Config::new(GROUP, NEW, 9), Nanos::ZERO, Recovered { holes: before.holes, ..after });
        assert_eq!(raft.unwrap().state().commit, Index(10));
    }

    #[test]
    fn corruption_is_rejected() {
        let holed = Recovered { holes: vec![(Index(3), Index(4))], ..survivor() };
        let rejected = force_sole_voter(GROUP, holed, NEW, Bytes::new());
        assert_eq!(rejected, Err(RecoverError::Faulty { first: Index(3), last: Index(9) }));
        let beyond = Recovered { base: Position::new(1, 4), runs: vec![run(2, 5, 6)], ..survivor() };
        assert!(force_sole_voter(GROUP, beyond, NEW, Bytes::new()).is_err());
    }
}
