//! Scripts of Raft: each file of `testdata/raft` holds commands and, after `----`, their expected output.
//!
//! A script reads like the protocol and is reviewed like one. The commands are listed in `scripts/mod.rs`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "tests")]
#![cfg(all(feature = "raft", feature = "world"))]

use crate::scripts;

use scripts::{ScriptFormat, describe_entry, place};
use triune_consensus::View;
use triune_consensus::raft::{AppendOutcome, Raft, RaftDetail, RaftMsg};

impl ScriptFormat for Raft {
    const EPOCH: &'static str = "term";
    const BEATS: &'static [&'static str] = &["Heartbeat"];

    fn describe(msg: &RaftMsg) -> String {
        let yes = |granted: bool| if granted { "granted" } else { "refused" };
        match msg {
            RaftMsg::PreVote { term, last } => format!("PreVote term={} last={}", term.0, place(*last)),
            RaftMsg::PreVoteReply { term, granted } => format!("PreVoteReply term={} {}", term.0, yes(*granted)),
            RaftMsg::Vote { term, last, transfer } => {
                format!("Vote term={} last={}{}", term.0, place(*last), if *transfer { " transfer" } else { "" })
            }
            RaftMsg::VoteReply { term, granted } => format!("VoteReply term={} {}", term.0, yes(*granted)),
            RaftMsg::Append { term, prev, commit, matched: _, entries } => {
                let entries: Vec<_> = entries.iter().map(describe_entry).collect();
                format!("Append term={} prev={} commit={} [{}]", term.0, place(*prev), commit.0, entries.join(" "))
            }
            RaftMsg::AppendReply { term, outcome: AppendOutcome::Matched(index) } => {
                format!("AppendReply term={} matched={}", term.0, index.0)
            }
            RaftMsg::AppendReply { term, outcome: AppendOutcome::Rejected { prev, hint } } => {
                format!("AppendReply term={} rejected prev={} hint={}", term.0, prev.0, place(*hint))
            }
            RaftMsg::Heartbeat { term, commit, matched: _, round, lease: _ } => {
                format!("Heartbeat term={} commit={} round={}", term.0, commit.0, round.count)
            }
            RaftMsg::HeartbeatReply { term, round, vote_delay: _ } => {
                format!("HeartbeatReply term={} round={}", term.0, round.count)
            }
            RaftMsg::ReadIndex { term, ctx } => format!("ReadIndex term={} question={}", term.0, ctx.count),
            RaftMsg::ReadIndexReply { ctx, index } => {
                format!("ReadIndexReply question={} index={}", ctx.count, index.0)
            }
            RaftMsg::TimeoutNow { term } => format!("TimeoutNow term={}", term.0),
            RaftMsg::Offer { term, meta } => {
                format!("Offer term={} snapshot={} bytes={}", term.0, place(meta.descriptor.position), meta.bytes)
            }
            RaftMsg::Chunk { term, position, offset, data } => {
                let end = offset + data.len() as u64;
                format!("Chunk term={} snapshot={} bytes={offset}..{end}", term.0, place(*position))
            }
            RaftMsg::SnapshotRequest { at_least, .. } => format!("SnapshotRequest at_least={}", at_least.0),
            RaftMsg::ChunkReply { term, position, upto } => {
                format!("ChunkReply term={} snapshot={} kept={upto}", term.0, place(*position))
            }
            RaftMsg::Suffix { term, last, prev, entries, ctx: _ } => {
                let entries: Vec<_> = entries.iter().map(describe_entry).collect();
                format!("Suffix term={} last={} prev={} [{}]", term.0, place(*last), place(*prev), entries.join(" "))
            }
            RaftMsg::SuffixRequest { term, at, .. } => format!("SuffixRequest term={} at={}", term.0, place(*at)),
            _ => format!("{msg:?}"),
        }
    }

    fn describe_state(view: &View<RaftDetail>) -> String {
        format!("term={} vote={}", view.epoch.0, vote(view))
    }

    fn describe_promises(view: &View<RaftDetail>) -> String {
        format!(", voted for {}", vote(view))
    }
}

fn vote(view: &View<RaftDetail>) -> String {
    view.detail.vote.map_or_else(|| "nobody".to_owned(), |node| node.0.to_string())
}

#[test]
fn every_script_happens_as_written() {
    scripts::check::<Raft>("raft");
}

#[test]
fn a_difference_is_shown_with_its_line() {
    let shown = scripts::diff("a\nb\nc\n", "a\nx\nc\n");
    assert_eq!(shown, "   1   a\n   2 - b\n   2 + x\n   3   c\n");
}
