//! Turns a stopped replica into a single-member cluster after its majority is lost. This bypasses the rule that the
//! previous quorum decides a configuration. It is safe only because that quorum is permanently gone and the new voter
//! has an id unknown to the old cluster.
//!
//! ```text
//! log     ─ … ─ entries nobody can decide any more ─│─ configuration {node} ─
//! commit                                            ╰──────────────────────► here: all of it
//! ```
//! 1. All entries in this replica's log are kept.
//! 2. The change is one atomic, idempotent write. A crash leaves either the old cluster or the new one.
//!
//! Each protocol decodes its old hard state and supplies the new one.

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, Position, StreamBatch, StreamId};
use triune_transport::{GroupId, NodeId};

use super::{Batch, Intact, Log, intact, recover_applied, recover_configs};
use crate::{ConfigEntry, Configuration, EntryKind, RecoverError, Recovered};

/// The result of forcing a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forced {
    /// The write to make durable, or `None` if it was already made.
    pub batch: Option<StreamBatch>,
    /// The position of the single-voter configuration.
    pub at: Position,
    /// The previous configuration. It has no voters if there was none.
    pub was: Configuration,
    /// The previous commit index. Later entries were in doubt and are now committed.
    pub commit: Index,
}

/// The protocol-independent part of a hard state. The default means that there is none.
#[derive(Debug, Default)]
pub(crate) struct Known {
    /// The newest epoch it ever took part in.
    pub(crate) epoch: Epoch,
    /// A lower bound on the commit index.
    pub(crate) committed: Index,
    /// The repair target: the last index before the damage, or 0 if the log is intact.
    pub(crate) held: Index,
    pub(crate) configs: Vec<(Index, Configuration)>,
}

/// Makes `node` the only voter of `group`, from what the stopped replica's disk holds. `context` goes into the entry.
/// `known` reads its hard state; `leads` builds the hard state for the new epoch and the given committed
/// configurations.
pub(crate) fn force(
    group: GroupId,
    from: Recovered,
    node: NodeId,
    context: Bytes,
    known: impl FnOnce(Bytes) -> Result<Known, RecoverError>,
    leads: impl FnOnce(Position, Vec<(Index, Configuration)>) -> Bytes,
) -> Result<Forced, RecoverError> {
    assert!(node.0 != 0, "node id 0 is reserved");
    let Intact { base, runs, lost } = intact(&from);
    if let Some((first, last)) = lost {
        return Err(RecoverError::Faulty { first, last });
    }
    let mut log = Log::recover(base, runs)?;
    let Known { epoch, committed, held, configs: stack } =
        from.state.clone().map_or_else(|| Ok(Known::default()), known)?;
    if held > log.last().index {
        return Err(RecoverError::Faulty { first: log.last().index.next(), last: held });
    }
    let applied = recover_applied(&from, &log)?;
    let (mut configs, Batch { reset, .. }) = recover_configs(&from, &mut log, stack)?;
    let last = log.last();
    let commit = committed.min(last.index).max(applied);
    let sole = Configuration::of([node]);
    let (newest, was) = configs.latest().clone();
    if was == sole && newest == last.index && newest == commit && reset.is_none() {
        return Ok(Forced { batch: None, at: last, was, commit });
    }
    let at = Position { epoch: epoch.max(last.epoch).next(), index: last.index.next() };
    configs.push(at.index, sole.clone());
    let head = ConfigEntry { config: sole, context }.encode();
    let entry = Entry { position: at, kind: EntryKind::Config as u8, head, sections: Vec::new() };
    let batch = StreamBatch {
        stream: StreamId(group.0),
        seq: from.last_seq.next(),
        epoch: at.epoch,
        reset,
        truncate_from: None,
        entries: vec![entry],
        state: Some(leads(at, configs.to_vec())),
    };
    assert!(commit < at.index, "the new configuration follows all there is");
    Ok(Forced { batch: Some(batch), at, was, commit })
}

/// What the disk of a stopped replica holds after the write, for the tests of each protocol.
#[cfg(test)]
pub(crate) fn written(group: GroupId, before: &Recovered, batch: &StreamBatch) -> Recovered {
    use triune_storage::{RecoveredStream, Run};
    assert_eq!(batch.stream, StreamId(group.0));
    assert_eq!(batch.seq, before.last_seq.next());
    let base = batch.reset.unwrap_or(before.base);
    let mut runs = if batch.reset.is_some() { Vec::new() } else { before.runs.clone() };
    runs.extend(batch.entries.iter().map(|entry| {
        let Position { epoch, index } = entry.position;
        Run { epoch, first: index, last: index }
    }));
    let stream = RecoveredStream { state: batch.state.clone(), base, runs, last_seq: batch.seq, ..Default::default() };
    Recovered { applied: before.applied.clone(), ..Recovered::from_log(&stream) }
}
