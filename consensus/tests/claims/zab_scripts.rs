//! Scripts of Zab: each file of `testdata/zab` holds commands and, after `----`, their expected output.
//!
//! A script reads like the protocol and is reviewed like one. The commands are listed in `scripts/mod.rs`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "tests")]
#![cfg(all(feature = "zab", feature = "world"))]

use crate::scripts;

use scripts::{ScriptFormat, describe_entry, place};
use triune_consensus::zab::{SyncId, Zab, ZabDetail, ZabMsg};
use triune_consensus::{Entry, View};

impl ScriptFormat for Zab {
    const EPOCH: &'static str = "epoch";
    const BEATS: &'static [&'static str] = &["Ping", "Pong"];

    fn describe(msg: &ZabMsg) -> String {
        match msg {
            ZabMsg::Look { transfer, .. } => format!("Look{}", if *transfer { " transfer" } else { "" }),
            ZabMsg::Cepoch { accepted, .. } => format!("CEPOCH accepted={}", accepted.0),
            ZabMsg::NewEpoch { epoch, lifted } => {
                format!("NEWEPOCH epoch={}{}", epoch.0, if *lifted { " lifted" } else { "" })
            }
            ZabMsg::AckEpoch { epoch, promised, summary, .. } => {
                let not = if *promised { "" } else { " unpromised" };
                format!("ACK-E epoch={}{not} current={} last={}", epoch.0, summary.current.0, place(summary.last))
            }
            ZabMsg::Outdated { accepted } => format!("Outdated accepted={}", accepted.0),
            ZabMsg::Pull { epoch, after, .. } => format!("Pull epoch={} after={}", epoch.0, place(*after)),
            ZabMsg::History { epoch, entries, .. } => format!("History epoch={} {}", epoch.0, list(entries)),
            ZabMsg::Trunc { epoch, to, .. } => format!("TRUNC epoch={} to={}", epoch.0, place(*to)),
            ZabMsg::Diff { epoch, entries, .. } => format!("DIFF epoch={} {}", epoch.0, list(entries)),
            ZabMsg::NewLeader { epoch, last, .. } => format!("NEWLEADER epoch={} last={}", epoch.0, place(*last)),
            ZabMsg::AckLeader { epoch, last, .. } => format!("ACK-LD epoch={} last={}", epoch.0, last.0),
            ZabMsg::UpToDate { epoch, commit, .. } => format!("UPTODATE epoch={} commit={}", epoch.0, commit.0),
            ZabMsg::Propose { epoch, commit, entries, .. } => {
                format!("PROPOSE epoch={} commit={} {}", epoch.0, commit.0, list(entries))
            }
            ZabMsg::Inform { epoch, entries, .. } => format!("INFORM epoch={} {}", epoch.0, list(entries)),
            ZabMsg::Ack { epoch, index, .. } => format!("ACK epoch={} index={}", epoch.0, index.0),
            ZabMsg::Commit { epoch, commit, .. } => format!("COMMIT epoch={} index={}", epoch.0, commit.0),
            ZabMsg::Ping { epoch, leader_phase, sync, .. } => {
                let synced = if *sync == SyncId::default() { " begin" } else { "" };
                format!("Ping epoch={} {leader_phase:?}{synced}", epoch.0)
            }
            ZabMsg::Pong { epoch, commit, .. } => format!("Pong epoch={} commit={}", epoch.0, commit.0),
            ZabMsg::Sync { .. } => "SYNC".to_owned(),
            ZabMsg::SyncReply { index, .. } => format!("SyncReply index={}", index.0),
            ZabMsg::Lead { epoch } => format!("Lead epoch={}", epoch.0),
            ZabMsg::Offer { epoch, meta } => {
                format!("Offer epoch={} snapshot={} bytes={}", epoch.0, place(meta.descriptor.position), meta.bytes)
            }
            ZabMsg::Chunk { epoch, position, offset, data } => {
                let end = offset + data.len() as u64;
                format!("Chunk epoch={} snapshot={} bytes={offset}..{end}", epoch.0, place(*position))
            }
            ZabMsg::SnapshotRequest { at_least, .. } => format!("SnapshotRequest at_least={}", at_least.0),
            ZabMsg::ChunkReply { epoch, position, upto } => {
                format!("ChunkReply epoch={} snapshot={} kept={upto}", epoch.0, place(*position))
            }
            _ => format!("{msg:?}"),
        }
    }

    fn describe_state(view: &View<ZabDetail>) -> String {
        format!("accepted={} for {} current={}", view.epoch.0, promised(view), view.detail.current.0)
    }

    fn describe_promises(view: &View<ZabDetail>) -> String {
        format!(" ({}), promised to {}, current {}", view.detail.phase, promised(view), view.detail.current.0)
    }
}

fn promised(view: &View<ZabDetail>) -> String {
    view.detail.promised.map_or_else(|| "nobody".to_owned(), |node| node.0.to_string())
}

fn list(entries: &[Entry]) -> String {
    let entries: Vec<_> = entries.iter().map(describe_entry).collect();
    format!("[{}]", entries.join(" "))
}

#[test]
fn every_script_happens_as_written() {
    scripts::check::<Zab>("zab");
}
