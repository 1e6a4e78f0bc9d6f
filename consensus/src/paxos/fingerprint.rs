//! Hashes Paxos replicas, messages and hard states for exhaustive search.
//!
//! The search explores a state only once, so the hash must cover every field that affects later steps. `parts::hash`
//! has the rules.

use std::mem::take;

use bytes::Bytes;

use super::Paxos;
use super::hard_state::HardState;
use super::wire::{Accept, PaxosMsg};
use crate::parts::{Hashed, StateHash};

impl Hashed for Paxos {
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self {
            cfg,
            now,
            promised,
            accepted,
            accepted_write,
            role,
            leader,
            connectivity,
            failover,
            log,
            configs,
            decided,
            apply,
            io,
            batch,
            fetches: _,
            prepare,
            suffix_fetch,
            lead,
            snapshot_migration,
            snapshot_source,
            migration_chunk_at,
            pending,
            change,
            reads,
            transfer,
            receiver,
            repair,
            stopped,
            amnesia,
            reported_role: _,
        } = self;
        hash.begin(*now, cfg.election_max, io.durable());
        hash.node(cfg.node);
        hash.number(cfg.boot);
        hash.epoch(*promised);
        hash.epoch(*accepted);
        hash.write(*accepted_write);
        hash.number(*role as u64);
        hash.option(*leader, StateHash::node);
        failover.hash_into(hash, *promised, cfg);
        connectivity.hash_into(hash);
        log.hash_into(hash);
        configs.hash_into(hash);
        hash.index(*decided);
        apply.hash_into(hash);
        io.hash_into(hash);
        batch.hash_into(hash);
        hash.option(prepare.as_deref(), |hash, prepare| prepare.hash_into(hash));
        hash.option(suffix_fetch.as_ref(), |hash, suffix_fetch| suffix_fetch.hash_into(hash));
        hash.option(lead.as_deref(), |hash, lead| lead.hash_into(hash));
        hash.option(snapshot_migration.as_deref(), |hash, snapshot_migration| snapshot_migration.hash_into(hash));
        hash.option(migration_chunk_at.filter(|at| hash.since(*at) < cfg.election_min), |hash, at| hash.age(at));
        hash.option(*snapshot_source, |hash, (node, ballot)| {
            hash.node(node);
            hash.epoch(ballot);
        });
        pending.hash_into(hash);
        hash.option(*change, |hash, (id, index)| {
            hash.number(id.0);
            hash.index(index);
        });
        reads.hash_into(hash);
        transfer.hash_into(hash);
        receiver.hash_into(hash);
        hash.option(repair.as_ref(), |hash, repair| repair.hash_into(hash));
        hash.flag(*stopped);
        hash.flag(*amnesia);
    }
}

impl Hashed for PaxosMsg {
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        hash.encoded(self, |hash, msg| match msg {
            Self::Accept(Accept { entries, .. }) | Self::Suffix { entries, .. } | Self::Decided { entries, .. } => {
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
        Ok(HardState { promised, accepted, decided, vote_delay, repair, configs }) => {
            hash.epoch(promised);
            hash.epoch(accepted);
            hash.index(decided);
            hash.number(vote_delay.0);
            hash.index(repair);
            hash.configs(&configs);
        }
        Err(_) => hash.bytes(state),
    }
}
