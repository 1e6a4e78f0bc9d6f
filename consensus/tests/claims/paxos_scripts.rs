//! Scripts of Multi-Paxos: each file of `testdata/paxos` holds commands and, after `----`, their expected output.
//!
//! A script reads like the protocol and is reviewed like one. The commands are listed in `scripts/mod.rs`. Ballots are
//! shown as configuration.n.rank.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "tests")]
#![cfg(all(feature = "paxos", feature = "world"))]

use crate::scripts;

use scripts::{ScriptFormat, describe_entry, number_of as number, place};
use triune_consensus::paxos::{Accept, AcceptOutcome, Paxos, PaxosDetail, PaxosMsg};
use triune_consensus::{Entry, View};

impl ScriptFormat for Paxos {
    const EPOCH: &'static str = "ballot";
    const BEATS: &'static [&'static str] = &["BeatRequest", "BeatReply", "Heartbeat"];

    fn describe(msg: &PaxosMsg) -> String {
        match msg {
            PaxosMsg::BeatRequest { round } => format!("BeatRequest round={}", round.count),
            PaxosMsg::BeatReply { round, ballot, connected, led } => {
                format!("BeatReply round={} ballot={} connected={connected} led={led}", round.count, number(*ballot))
            }
            PaxosMsg::Prepare { ballot, transfer } => {
                format!("Prepare ballot={}{}", number(*ballot), if transfer.is_some() { " transfer" } else { "" })
            }
            PaxosMsg::Promise { ballot, accepted, last } => {
                format!("Promise ballot={} accepted={} last={}", number(*ballot), number(*accepted), place(*last))
            }
            PaxosMsg::NotAccepted { promised, led, stopped } => {
                format!("NotAccepted promised={} led={led} stopped={}", number(*promised), place(*stopped))
            }
            PaxosMsg::Missing { after } => format!("Missing after={}", place(*after)),
            PaxosMsg::Decided { prev, decided, entries } => {
                format!("Decided prev={} decided={} {}", place(*prev), decided.0, list(entries))
            }
            PaxosMsg::Pull { ballot, after, .. } => format!("Pull ballot={} after={}", number(*ballot), place(*after)),
            PaxosMsg::Suffix { ballot, prev, last, entries } => {
                let (prev, last) = (place(*prev), place(*last));
                format!("Suffix ballot={} prev={prev} last={last} {}", number(*ballot), list(entries))
            }
            PaxosMsg::Accept(Accept { ballot, synced, prev, decided, matched: _, probe: _, entries }) => {
                let (prev, entries) = (place(*prev), list(entries));
                format!(
                    "Accept ballot={} synced={} prev={prev} decided={} {entries}",
                    number(*ballot),
                    synced.0,
                    decided.0
                )
            }
            PaxosMsg::Accepted { ballot, outcome: AcceptOutcome::Matched(index) } => {
                format!("Accepted ballot={} matched={}", number(*ballot), index.0)
            }
            PaxosMsg::Accepted { ballot, outcome: AcceptOutcome::Rejected { prev, hint } } => {
                format!("Accepted ballot={} rejected prev={} hint={}", number(*ballot), prev.0, place(*hint))
            }
            PaxosMsg::Heartbeat { ballot, decided, matched: _, round, lease: _ } => {
                format!("Heartbeat ballot={} decided={} round={}", number(*ballot), decided.0, round.count)
            }
            PaxosMsg::HeartbeatReply { ballot, round, vote_delay: _ } => {
                format!("HeartbeatReply ballot={} round={}", number(*ballot), round.count)
            }
            PaxosMsg::ReadIndex { ballot, ctx } => {
                format!("ReadIndex ballot={} question={}", number(*ballot), ctx.count)
            }
            PaxosMsg::ReadIndexReply { ctx, index } => {
                format!("ReadIndexReply question={} index={}", ctx.count, index.0)
            }
            PaxosMsg::Lead { ballot } => format!("Lead ballot={}", number(*ballot)),
            PaxosMsg::Offer { ballot, meta } => {
                format!(
                    "Offer ballot={} snapshot={} bytes={}",
                    number(*ballot),
                    place(meta.descriptor.position),
                    meta.bytes
                )
            }
            PaxosMsg::Chunk { ballot, position, offset, data } => {
                let end = offset + data.len() as u64;
                format!("Chunk ballot={} snapshot={} bytes={offset}..{end}", number(*ballot), place(*position))
            }
            PaxosMsg::SnapshotRequest { at_least, .. } => format!("SnapshotRequest at_least={}", at_least.0),
            PaxosMsg::ChunkReply { ballot, position, upto } => {
                format!("ChunkReply ballot={} snapshot={} kept={upto}", number(*ballot), place(*position))
            }
            _ => format!("{msg:?}"),
        }
    }

    fn describe_state(view: &View<PaxosDetail>) -> String {
        format!("promised={} accepted={}", number(view.epoch), number(view.detail.accepted))
    }

    fn describe_promises(view: &View<PaxosDetail>) -> String {
        format!(", accepted {}", number(view.detail.accepted))
    }
}

fn list(entries: &[Entry]) -> String {
    let entries: Vec<_> = entries.iter().map(describe_entry).collect();
    format!("[{}]", entries.join(" "))
}

#[test]
fn every_script_happens_as_written() {
    scripts::check::<Paxos>("paxos");
}
