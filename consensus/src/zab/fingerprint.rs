//! Hashes Zab replicas, messages and hard states for exhaustive search. See [`StateHash`].
//!
//! The search explores a state only once, so the hash must cover every field that affects later steps. `parts::hash`
//! has the rules.

use std::mem::take;

use bytes::Bytes;

use super::discovery::Serving;
use super::election::Look;
use super::hard_state::HardState;
use super::wire::{HistorySummary, ZabMsg};
use super::{EpochAck, Following, Leader, Phase, Pulling, Zab};
use crate::parts::{Hashed, StateHash};

impl Hashed for Zab {
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self {
            cfg, // the same for all of a scope
            now,
            timer: _, // the search decides when it fires
            failover,
            accepted,
            promised,
            current,
            role,
            look,
            follow,
            lead,
            log,
            configs,
            commit,
            apply,
            unapplied_removal,
            io,
            batch,
            fetches: _, // numbers used up
            reads,
            transfer,
            receiver,
            serving,
            upload,
            repair,
            stopped,
            amnesia,
            reported_role: _, // said again only when it changes
        } = self;
        hash.begin(*now, cfg.election_max, io.durable());
        hash.epoch(*accepted);
        hash.option(*promised, StateHash::node);
        hash.epoch(*current);
        hash.number(*role as u64);
        hash.option(look.as_ref(), hash_look);
        hash.option(follow.as_ref(), hash_following);
        hash.option(lead.as_deref(), hash_leader);
        failover.hash_into(hash, *accepted, cfg);
        log.hash_into(hash);
        configs.hash_into(hash);
        hash.index(*commit);
        apply.hash_into(hash);
        hash.option(*unapplied_removal, StateHash::index);
        io.hash_into(hash);
        batch.hash_into(hash);
        reads.hash_into(hash);
        transfer.hash_into(hash);
        receiver.hash_into(hash);
        hash.option(*serving, |hash, Serving { req, after }| {
            hash.number(req.0);
            hash.position(after);
        });
        hash.option(upload.as_deref(), |hash, upload| upload.hash_into(hash));
        hash.option(repair.as_ref(), |hash, repair| repair.hash_into(hash));
        hash.flag(*stopped);
        hash.flag(*amnesia);
    }
}

fn hash_look(hash: &mut StateHash<'_>, look: &Look) {
    let Look { round, kind, responses, newest } = look;
    hash.round(*round);
    hash.number(*kind as u64);
    hash.by_node(responses, |hash, epoch| hash.epoch(*epoch));
    hash.index(newest.0);
    hash.config(&newest.1);
}

fn hash_following(hash: &mut StateHash<'_>, follow: &Following) {
    let Following { leader, epoch, stage, sync, leader_phase, progressed_at, round } = follow;
    hash.node(*leader);
    hash.epoch(*epoch);
    hash.number(*stage as u64);
    hash.round(sync.0);
    hash.number(*leader_phase as u64);
    hash.age(*progressed_at);
    hash.number(*round);
}

fn hash_leader(hash: &mut StateHash<'_>, lead: &Leader) {
    let Leader {
        epoch,
        phase,
        lifted,
        promise_write,
        own_write,
        since,
        epoch_acks,
        asked,
        initial,
        peers,
        heartbeat_at: _, // the search decides when it fires
        rounds,
        uncommitted,
        change,
        lease_void,
        lease_demand: _, // no search sends `Input::Lease`
        snapshots,
    } = lead;
    hash.epoch(*epoch);
    match phase {
        Phase::Discovery => hash.number(0),
        Phase::Pulling(Pulling { source, common, last, progressed_at, request }) => {
            hash.number(1);
            hash.number(*request as u64);
            hash.node(*source);
            hash.position(*common);
            hash.position(*last);
            hash.age(*progressed_at);
        }
        Phase::Synchronization => hash.number(2),
        Phase::Broadcast => hash.number(3),
    }
    hash.flag(*lifted);
    hash.write(*promise_write);
    hash.write(*own_write);
    hash.age(*since);
    hash.by_node(epoch_acks, |hash, EpochAck { sync, promised, repairing, summary }| {
        hash.round(sync.0);
        hash.flag(*promised);
        hash.index(*repairing);
        hash_summary(hash, summary);
    });
    hash.nodes(asked);
    hash.index(*initial);
    hash.by_node(peers, |hash, peer| peer.hash_into(hash));
    rounds.hash_into(hash);
    uncommitted.hash_into(hash);
    hash.option(*change, |hash, (id, index)| {
        hash.number(id.0);
        hash.index(index);
    });
    hash.flag(*lease_void);
    snapshots.hash_into(hash);
}

fn hash_summary(hash: &mut StateHash<'_>, summary: &HistorySummary) {
    let HistorySummary { current, last, committed, runs, configs } = summary;
    hash.epoch(*current);
    hash.position(*last);
    hash.position(*committed);
    hash.each(runs.iter(), |hash, run| {
        hash.epoch(run.epoch);
        hash.index(run.first);
        hash.index(run.last);
    });
    hash.configs(configs);
}

impl Hashed for ZabMsg {
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        hash.encoded(self, |hash, msg| match msg {
            Self::History { entries, .. }
            | Self::Diff { entries, .. }
            | Self::Propose { entries, .. }
            | Self::Inform { entries, .. } => hash.each(take(entries).iter(), StateHash::entry),
            Self::Cepoch { in_force, .. } => hash.config(&take(&mut in_force.1)),
            Self::AckEpoch { summary, .. } => hash.configs(&take(&mut summary.configs)),
            Self::Offer { meta, .. } => hash.meta(&take(meta)),
            // No other message names a node.
            _ => {}
        });
    }
}

/// Hashes an encoded hard state.
pub(crate) fn hash_hard_state(bytes: &Bytes, hash: &mut StateHash<'_>) {
    match HardState::decode(bytes.clone()) {
        Ok(HardState { accepted, promised, current, committed, vote_delay, repair, configs }) => {
            hash.epoch(accepted);
            hash.option(promised, StateHash::node);
            hash.epoch(current);
            hash.index(committed);
            hash.number(vote_delay.0);
            hash.index(repair);
            hash.configs(&configs);
        }
        Err(_) => hash.bytes(bytes),
    }
}
