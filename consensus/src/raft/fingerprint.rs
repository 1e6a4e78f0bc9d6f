//! Hashes Raft replicas, messages and hard states for exhaustive search.

#[cfg(feature = "check")]
use bytes::Bytes;

#[cfg(feature = "check")]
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
            leader_heard_at,
            no_vote_before,
            silence,
            election: _,
            asleep,
            votes,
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
            handing,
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
        // An expired leader contact is equivalent to none.
        let heard_at = leader_heard_at.filter(|at| hash.since(*at) < cfg.election_min);
        hash.option(heard_at, StateHash::age);
        hash.until(*no_vote_before);
        hash.number(silence.0);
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
        hash.option(*handing, |hash, handing| handing.hash_into(hash));
        hash.option(repair.as_ref(), |hash, repair| repair.hash_into(hash));
        hash.flag(*stopped);
        hash.flag(*amnesia);
        hash.flag(*asleep);
    }
}

impl Leader {
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self {
            peers,
            first,
            heartbeat_at: _,
            rounds,
            uncommitted,
            change,
            lease_void,
            snapshots,
            active,
            idle_beats,
            awake_at,
        } = self;
        hash.by_node(peers, |hash, peer| peer.hash_into(hash));
        hash.index(*first);
        rounds.hash_into(hash);
        uncommitted.hash_into(hash);
        hash.option(*change, |hash, (id, index)| {
            hash.number(id.0);
            hash.index(index);
        });
        hash.flag(*lease_void);
        hash.flag(*active);
        hash.number(u64::from(*idle_beats));
        hash.age(*awake_at);
        snapshots.hash_into(hash);
    }
}

impl Hashed for RaftMsg {
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        match self {
            Self::PreVote { term, last } => {
                hash.number(1);
                hash.epoch(*term);
                hash.position(*last);
            }
            Self::PreVoteReply { term, granted } => {
                hash.number(2);
                hash.epoch(*term);
                hash.flag(*granted);
            }
            Self::Vote { term, last, transfer } => {
                hash.number(3);
                hash.epoch(*term);
                hash.position(*last);
                hash.flag(*transfer);
            }
            Self::VoteReply { term, granted } => {
                hash.number(4);
                hash.epoch(*term);
                hash.flag(*granted);
            }
            Self::Append { term, prev, commit, matched, entries } => {
                hash.number(5);
                hash.epoch(*term);
                hash.position(*prev);
                hash.index(*commit);
                hash.index(*matched);
                hash.each(entries.iter(), StateHash::entry);
            }
            Self::AppendReply { term, outcome } => {
                hash.number(6);
                hash.epoch(*term);
                outcome.hash_into(hash);
            }
            Self::Heartbeat { term, commit, matched, round } => {
                hash.number(7);
                hash.epoch(*term);
                hash.index(*commit);
                hash.index(*matched);
                hash.round(*round);
            }
            Self::HeartbeatReply { term, round, silence } => {
                hash.number(8);
                hash.epoch(*term);
                hash.round(*round);
                hash.number(silence.0);
            }
            Self::ReadIndex { ctx } => {
                hash.number(9);
                hash.round(*ctx);
            }
            Self::ReadIndexReply { ctx, index } => {
                hash.number(10);
                hash.round(*ctx);
                hash.index(*index);
            }
            Self::TimeoutNow { term } => {
                hash.number(11);
                hash.epoch(*term);
            }
            Self::Sleep { term, last } => {
                hash.number(15);
                hash.epoch(*term);
                hash.position(*last);
            }
            Self::Offer { term, meta } => {
                hash.number(12);
                hash.epoch(*term);
                hash.meta(meta);
            }
            Self::Chunk { term, position, offset, data } => {
                hash.number(13);
                hash.epoch(*term);
                hash.position(*position);
                hash.number(*offset);
                hash.bytes(data);
            }
            Self::ChunkReply { term, position, upto } => {
                hash.number(14);
                hash.epoch(*term);
                hash.position(*position);
                hash.number(*upto);
            }
            Self::Suffix { term, last, ctx, prev, entries } => {
                hash.number(16);
                hash.epoch(*term);
                hash.position(*last);
                hash.number(*ctx);
                hash.position(*prev);
                hash.each(entries.iter(), StateHash::entry);
            }
            Self::SuffixAsk { term, at, ctx } => {
                hash.number(17);
                hash.epoch(*term);
                hash.position(*at);
                hash.number(*ctx);
            }
        }
    }
}

/// Hashes an encoded hard state.
#[cfg(feature = "check")]
pub(crate) fn hash_hard_state(state: &Bytes, hash: &mut StateHash<'_>) {
    match HardState::decode(state.clone()) {
        Ok(HardState { term, vote, commit, silence, repair, configs }) => {
            hash.index(repair);
            hash.epoch(term);
            hash.option(vote, StateHash::node);
            hash.index(commit);
            hash.option(silence, |hash, silence| hash.number(silence.0));
            hash.configs(&configs);
        }
        Err(_) => hash.bytes(state),
    }
}
