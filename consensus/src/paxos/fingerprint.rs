//! Hashes Paxos replicas, messages and hard states for exhaustive search.

#[cfg(feature = "check")]
use bytes::Bytes;

use super::Paxos;
#[cfg(feature = "check")]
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
            leader_heard,
            no_promise_before,
            silence,
            connectivity,
            log,
            configs,
            decided,
            apply,
            io,
            batch,
            fetches: _,
            prepare,
            recipient,
            lead,
            snapshot_handover,
            source,
            held,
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
        // An expired leader contact is equivalent to none.
        let heard = leader_heard.filter(|(_, at)| hash.since(*at) < cfg.election_min);
        hash.option(heard, |hash, (node, at)| {
            hash.node(node);
            hash.age(at);
        });
        hash.until(*no_promise_before);
        hash.number(silence.0);
        connectivity.hash_into(hash);
        log.hash_into(hash);
        configs.hash_into(hash);
        hash.index(*decided);
        apply.hash_into(hash);
        io.hash_into(hash);
        batch.hash_into(hash);
        hash.option(prepare.as_deref(), |hash, prepare| prepare.hash_into(hash));
        hash.option(recipient.as_ref(), |hash, recipient| recipient.hash_into(hash));
        hash.option(lead.as_deref(), |hash, lead| lead.hash_into(hash));
        hash.option(snapshot_handover.as_deref(), |hash, snapshot_handover| snapshot_handover.hash_into(hash));
        hash.option(*source, |hash, (node, ballot)| {
            hash.node(node);
            hash.epoch(ballot);
        });
        held.hash_into(hash);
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
        match self {
            Self::BeatRequest { round } => {
                hash.number(1);
                hash.round(*round);
            }
            Self::BeatReply { round, ballot, connected, led } => {
                hash.number(2);
                hash.round(*round);
                hash.epoch(*ballot);
                hash.flag(*connected);
                hash.flag(*led);
            }
            Self::Prepare { ballot, transfer } => {
                hash.number(3);
                hash.epoch(*ballot);
                hash.flag(*transfer);
            }
            Self::Promise { ballot, accepted, last } => {
                hash.number(4);
                hash.epoch(*ballot);
                hash.epoch(*accepted);
                hash.position(*last);
            }
            Self::NotAccepted { promised, led, stopped } => {
                hash.number(5);
                hash.epoch(*promised);
                hash.flag(*led);
                hash.position(*stopped);
            }
            Self::Missing { after } => {
                hash.number(18);
                hash.position(*after);
            }
            Self::Decided { prev, decided, entries } => {
                hash.number(19);
                hash.position(*prev);
                hash.index(*decided);
                hash.each(entries.iter(), StateHash::entry);
            }
            Self::Pull { ballot, after } => {
                hash.number(6);
                hash.epoch(*ballot);
                hash.position(*after);
            }
            Self::Suffix { ballot, prev, last, entries } => {
                hash.number(7);
                hash.epoch(*ballot);
                hash.position(*prev);
                hash.position(*last);
                hash.each(entries.iter(), StateHash::entry);
            }
            Self::Accept(Accept { ballot, synced, prev, decided, matched, probe, entries }) => {
                hash.number(8);
                hash.epoch(*ballot);
                hash.index(*synced);
                hash.position(*prev);
                hash.index(*decided);
                hash.index(*matched);
                hash.flag(*probe);
                hash.each(entries.iter(), StateHash::entry);
            }
            Self::Accepted { ballot, outcome } => {
                hash.number(9);
                hash.epoch(*ballot);
                outcome.hash_into(hash);
            }
            Self::Heartbeat { ballot, decided, matched, round } => {
                hash.number(10);
                hash.epoch(*ballot);
                hash.index(*decided);
                hash.index(*matched);
                hash.round(*round);
            }
            Self::HeartbeatReply { ballot, round, silence } => {
                hash.number(11);
                hash.epoch(*ballot);
                hash.round(*round);
                hash.number(silence.0);
            }
            Self::ReadIndex { ctx } => {
                hash.number(12);
                hash.round(*ctx);
            }
            Self::ReadIndexReply { ctx, index } => {
                hash.number(13);
                hash.round(*ctx);
                hash.index(*index);
            }
            Self::Lead { ballot } => {
                hash.number(14);
                hash.epoch(*ballot);
            }
            Self::Offer { ballot, meta } => {
                hash.number(15);
                hash.epoch(*ballot);
                hash.meta(meta);
            }
            Self::Chunk { ballot, position, offset, data } => {
                hash.number(16);
                hash.epoch(*ballot);
                hash.position(*position);
                hash.number(*offset);
                hash.bytes(data);
            }
            Self::ChunkReply { ballot, position, upto } => {
                hash.number(17);
                hash.epoch(*ballot);
                hash.position(*position);
                hash.number(*upto);
            }
        }
    }
}

/// Hashes an encoded hard state.
#[cfg(feature = "check")]
pub(crate) fn hash_hard_state(state: &Bytes, hash: &mut StateHash<'_>) {
    match HardState::decode(state.clone()) {
        Ok(HardState { promised, accepted, decided, silence, repair, configs }) => {
            hash.epoch(promised);
            hash.epoch(accepted);
            hash.index(decided);
            hash.number(silence.0);
            hash.index(repair);
            hash.configs(&configs);
        }
        Err(_) => hash.bytes(state),
    }
}
