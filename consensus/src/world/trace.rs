//! What an onlooker sees of one run. [`super::observe`] reports each [`Observation`], and [`super::watch`] turns them
//! into lines of text.

use std::fmt;

use triune_sim::Fault;
use triune_storage::StreamBatch;
use triune_transport::{Nanos, NodeId};

use super::step::kind_of;
use super::{Notification, Output, value_of};
use crate::invariants::State;
use crate::{Entry, EntryKind, Input, SnapshotEvent};

/// Something that happened in the simulation, whose replicas exchange messages of the type `M`.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Observation<'a, M> {
    /// The message with this number has reached its receiver. Its [`Self::Input`] follows.
    Arrival { message: u64 },
    /// A replica is about to handle an input.
    Input { node: NodeId, input: &'a Input<M> },
    /// A replica has handled the last input. The messages of its output are numbered from `first_message`.
    Step { node: NodeId, before: State, after: State, output: &'a Output<M>, first_message: u64 },
    /// A write has reached the disk.
    Durable { node: NodeId, batch: &'a StreamBatch },
    /// A fault is about to be injected.
    Fault(&'a Fault),
    /// A running member has gone down.
    Crash(NodeId),
    /// A member has recovered from its disk.
    Restart(NodeId),
}

/// A line of the trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceEvent {
    /// When, in the simulation's true time.
    pub at: Nanos,
    /// The node concerned, or `None` for a global event.
    pub node: Option<NodeId>,
    /// The kind of event: `message`, `send`, `write`, `apply`, `role`, `fault` and others.
    pub kind: &'static str,
    /// The other node involved.
    pub peer: Option<NodeId>,
    /// A description of the event.
    pub detail: String,
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, node, kind, peer, detail } = self;
        let secs = at.0 / 1_000_000_000;
        let micros = at.0 / 1_000 % 1_000_000;
        let node = node.map_or_else(|| "*".to_owned(), |node| format!("{node:?}"));
        write!(f, "{secs:>5}.{micros:06} {node:<3} {kind:<9} ")?;
        match (*kind, peer) {
            (_, None) => f.write_str(detail),
            ("send", Some(peer)) => write!(f, "→ {peer:?} {detail}"),
            (_, Some(peer)) => write!(f, "← {peer:?} {detail}"),
        }
    }
}

/// Passes the lines that describe an observation to `sink`.
pub(super) fn describe<M: fmt::Debug>(at: Nanos, observation: &Observation<'_, M>, sink: &mut impl FnMut(TraceEvent)) {
    match observation {
        Observation::Input { node, input } => sink(trace_input(at, *node, input)),
        Observation::Step { node, output, .. } => trace_outputs(at, *node, output).for_each(sink),
        Observation::Fault(fault) => {
            sink(TraceEvent { at, node: None, kind: "fault", peer: None, detail: format!("{fault:?}") });
        }
        // The lines of the inputs and faults already show these.
        Observation::Arrival { .. } | Observation::Durable { .. } | Observation::Crash(_) | Observation::Restart(_) => {
        }
    }
}

/// Traces the input of a step.
fn trace_input<M: fmt::Debug>(at: Nanos, node: NodeId, input: &Input<M>) -> TraceEvent {
    let (peer, detail) = match input {
        Input::Message { from, link: _, msg } => (Some(*from), format!("{msg:?}")),
        Input::Link { peer, session, up } => {
            (Some(*peer), format!("{session:?} {}", if *up { "begins" } else { "ends" }))
        }
        Input::Propose(proposals) => (None, format!("{} commands", proposals.len())),
        Input::Waiting { peer } => (Some(*peer), String::new()),
        Input::Read(ids) => (None, format!("{ids:?}")),
        Input::LeaseRead(id) => (None, format!("{id:?}")),
        Input::Admin { op, .. } => (None, format!("{op:?}")),
        Input::Persisted(seq) => (None, format!("{seq:?}")),
        Input::Applied { upto } | Input::Compact { upto } | Input::ForceCompact { upto } => {
            (None, format!("up to {upto:?}"))
        }
        Input::Entries { req, entries } => (None, format!("{req:?}: {} entries", entries.as_ref().map_or(0, Vec::len))),
        Input::Snapshot(event) => (None, snapshot(event)),
        Input::CrashHint(peer) => (Some(*peer), "seems to have crashed".to_owned()),
        Input::Wake(wake) => (None, format!("{wake:?}")),
        Input::Lease | Input::Timeout | Input::IoFailed => (None, String::new()),
    };
    TraceEvent { at, node: Some(node), kind: kind_of(input), peer, detail }
}

/// Traces the outputs of a step.
fn trace_outputs<M: fmt::Debug>(at: Nanos, node: NodeId, out: &Output<M>) -> impl Iterator<Item = TraceEvent> {
    let own = move |kind, detail| TraceEvent { at, node: Some(node), kind, peer: None, detail };
    let writes = out.writes.iter().map(move |batch| own("write", written(batch)));
    let notifications = out.notifications.iter().map(move |notification| match notification {
        Notification::Applied(entry) => own("apply", applied(entry)),
        Notification::Role(change) => {
            own("role", format!("{:?} of {:?}, leader {:?}", change.role, change.epoch, change.leader))
        }
        Notification::Installed(descriptor) => own("install", format!("{:?}", descriptor.position)),
        Notification::Released(index) => own("release", format!("up to {index:?}")),
        Notification::Reply(id, outcome) => own("reply", format!("{id:?} {outcome:?}")),
        Notification::Read(id, outcome) => own("reply", format!("{id:?} {outcome:?}")),
        Notification::Admin(id, outcome) => own("reply", format!("{id:?} {outcome:?}")),
        Notification::LogLost => own("log-lost", String::new()),
    });
    let sends = out.sends.iter().map(move |(to, channel, msg)| TraceEvent {
        at,
        node: Some(node),
        kind: "send",
        peer: Some(*to),
        detail: format!("{channel:?} {msg:?}"),
    });
    writes.chain(notifications).chain(sends)
}

fn written(batch: &StreamBatch) -> String {
    let mut text = format!("{:?}:", batch.seq);
    if let Some(base) = batch.reset {
        text += &format!(" log starts after {base:?}");
    }
    if let Some(index) = batch.truncate_from {
        text += &format!(" log truncated from {index:?}");
    }
    if let (Some(first), Some(last)) = (batch.entries.first(), batch.entries.last()) {
        text += &format!(" entries {:?} to {:?}", first.position, last.position);
    }
    if batch.state.is_some() {
        text += " hard state";
    }
    text
}

fn applied(entry: &Entry) -> String {
    let what = match EntryKind::from_u8(entry.kind) {
        Some(EntryKind::Config) => "configuration".to_owned(),
        Some(EntryKind::Barrier) => "barrier".to_owned(),
        _ => value_of(entry).map_or_else(|| "command".to_owned(), |value| format!("write of {value}")),
    };
    format!("{:?} {what}", entry.position)
}

fn snapshot(event: &SnapshotEvent) -> String {
    match event {
        SnapshotEvent::Chunk { req, offset, data } => {
            format!("chunk {req:?} at {offset}: {} bytes", data.as_ref().map_or(0, bytes::Bytes::len))
        }
        other => format!("{other:?}"),
    }
}
