//! Hashes Raft replicas, messages and hard states for exhaustive search.
//!
//! The search explores a state only once, so the hash must cover every field that affects later steps. `parts::hash`
//! has the rules.

use std::mem::take;

use bytes::Bytes;
use triune_transport::Nanos;

use super::hard_state::HardState;
use super::wire::RaftMsg;
use super::{Leader, Raft};
use crate::parts::{Hashed, StateHash};

impl Hashed for Raft {
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self {
            cfg,
            now,
            term,
            vote,
            role,
            leader,
            vote_grace_until,
            election: _,
            failover,
            quiescent,
            votes,
            // Only `AdminOp::Campaign` reads it, which no search sends.
            supporters: _,
            self_vote,
            log,
            configs,
            commit,
            apply,
            io,
            batch,
            fetches: _,
            lead,
            reads,
            transfer,
            receiver,
            suffix_fetch,
            repair,
            stopped,
            amnesia,
            reported_role: _,
        } = self;
        hash.begin(*now, cfg.election_max, io.durable());
        hash.node(cfg.node);
        hash.number(cfg.boot);
        hash.epoch(*term);
        hash.option(*vote, StateHash::node);
        hash.number(*role as u64);
        hash.option(*leader, StateHash::node);
        failover.hash_into(hash, *term, cfg);
        hash.until(if self.favored_candidate().is_some() { *vote_grace_until } else { Nanos::ZERO });
        hash.by_node(votes, |hash, granted| hash.flag(*granted));
        hash.write(*self_vote);
        log.hash_into(hash);
        configs.hash_into(hash);
        hash.index(*commit);
        apply.hash_into(hash);
        io.hash_into(hash);
        batch.hash_into(hash);
        hash.option(lead.as_deref(), |hash, lead| lead.hash_into(hash));
        reads.hash_into(hash);
        transfer.hash_into(hash);
        receiver.hash_into(hash);
        hash.option(*suffix_fetch, |hash, suffix_fetch| suffix_fetch.hash_into(hash));
        hash.option(repair.as_ref(), |hash, repair| repair.hash_into(hash));
        hash.flag(*stopped);
        hash.flag(*amnesia);
        hash.flag(*quiescent);
    }
}

impl Leader {
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self {
            peers,
            barrier,
            heartbeat_at: _,
            rounds,
            uncommitted,
            change,
            lease_void,
            lease_demand: _, // no search sends `Input::Lease`
            snapshots,
            active,
            idle_heartbeats,
            awake_at,
        } = self;
        hash.by_node(peers, |hash, peer| peer.hash_into(hash));
        hash.index(*barrier);
        rounds.hash_into(hash);
        uncommitted.hash_into(hash);
        hash.option(*change, |hash, (id, index)| {
            hash.number(id.0);
            hash.index(index);
        });
        hash.flag(*lease_void);
        hash.flag(*active);
        hash.number(u64::from(*idle_heartbeats));
        hash.age(*awake_at);
        snapshots.hash_into(hash);
    }
}

impl Hashed for RaftMsg {
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        hash.encoded(self, |hash, msg| match msg {
            Self::Append { entries, .. } | Self::Suffix { entries, .. } => {
                hash.each(take(entries).iter(), StateHash::entry);
            }
            Self::Offer { meta, .. } => hash.meta(&take(meta)),
            // No other message names a node.
            _ => {}
        });
    }
}

/// Hashes an encoded hard state.
pub(crate) fn hash_hard_state(state: &Bytes, hash: &mut StateHash<'_>) {
    match HardState::decode(state.clone()) {
        Ok(HardState { term, vote, commit, vote_delay, repair, configs }) => {
            hash.index(repair);
            hash.epoch(term);
            hash.option(vote, StateHash::node);
            hash.index(commit);
            hash.number(vote_delay.0);
            hash.configs(&configs);
        }
        Err(_) => hash.bytes(state),
    }
}
