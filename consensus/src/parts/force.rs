//! Turns a stopped replica into a single-member cluster after its majority is lost. This bypasses the rule that the
//! previous quorum decides a configuration. It is safe only because that quorum is permanently gone and the new voter
//! has an id unknown to the old cluster.
//!
//! ```text
//! log     ─ … ─ entries that no quorum can decide ──│─ configuration {node} ─
//! commit                                            ╰──────────────────────► everything is committed
//! ```
//! 1. All entries in this replica's log are kept.
//! 2. The change is one atomic, idempotent write. A crash leaves either the old cluster or the new one.
//!
//! Each protocol decodes its old hard state and supplies the new one.
//!
//! `force_sole_voter` of each protocol calls this.

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, Position, StreamBatch, StreamId};
use triune_transport::{GroupId, NodeId};

use super::{Batch, Intact, Log, check_state, intact, recover_applied, recover_configs};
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
pub(crate) struct PriorState {
    /// The newest epoch that the replica has taken part in.
    pub(crate) epoch: Epoch,
    /// A lower bound on the commit index.
    pub(crate) committed: Index,
    /// The repair target: the last index before the corruption, or 0 if the log is intact.
    pub(crate) repair_target: Index,
    /// The stored configurations, each with its log index.
    pub(crate) configs: Vec<(Index, Configuration)>,
}

/// Makes `node` the only voter of `group`, given the contents of the stopped replica's disk. `context` goes into the
/// new configuration entry.
///
/// `decode_state` reads the protocol's old hard state. `encode_state` builds the new one from the position of that
/// entry and the committed configurations.
pub(crate) fn force(
    group: GroupId,
    from: Recovered,
    node: NodeId,
    context: Bytes,
    decode_state: impl FnOnce(Bytes) -> Result<PriorState, RecoverError>,
    encode_state: impl FnOnce(Position, Vec<(Index, Configuration)>) -> Bytes,
) -> Result<Forced, RecoverError> {
    assert!(node.0 != 0, "node id 0 is reserved");
    let Intact { base, runs, lost } = intact(&from);
    if let Some((first, last)) = lost {
        return Err(RecoverError::Faulty { first, last });
    }

    let mut log = Log::recover(base, runs)?;
    let PriorState { epoch, committed, repair_target, configs: stack } = match from.state.clone() {
        Some(bytes) => decode_state(bytes)?,
        None => PriorState::default(),
    };
    // A repair was in progress, so the log is missing entries that this replica may have acknowledged.
    if repair_target > log.last().index {
        return Err(RecoverError::Faulty { first: log.last().index.next(), last: repair_target });
    }

    let applied = recover_applied(&from);
    let (mut configs, Batch { reset, .. }) = recover_configs(&from, &mut log, stack)?;
    let last = log.last();
    let commit = committed.min(last.index).max(applied);
    let sole = Configuration::of([node]);
    check_state(applied, &log, &sole, node)?;
    let (newest, was) = configs.latest().clone();
    // The command may be repeated after a crash. The log then already ends with this configuration, committed.
    let is_already_forced = was == sole && newest == last.index && newest == commit && reset.is_none();
    if is_already_forced {
        return Ok(Forced { batch: None, at: last, was, commit });
    }

    // The entry gets an epoch that this replica has never seen.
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
        state: Some(encode_state(at, configs.to_vec())),
    };
    assert!(commit < at.index, "the new configuration must follow all entries");
    Ok(Forced { batch: Some(batch), at, was, commit })
}

/// Returns the contents of the disk after `batch` is written, for the tests of each protocol.
#[cfg(test)]
pub(crate) fn written(group: GroupId, before: &Recovered, batch: &StreamBatch) -> Recovered {
    use triune_storage::{EpochRange, RecoveredStream};
    assert_eq!(batch.stream, StreamId(group.0));
    assert_eq!(batch.seq, before.last_seq.next());
    let base = batch.reset.unwrap_or(before.base);
    let mut runs = if batch.reset.is_some() { Vec::new() } else { before.runs.clone() };
    runs.extend(batch.entries.iter().map(|entry| {
        let Position { epoch, index } = entry.position;
        EpochRange { epoch, first: index, last: index }
    }));
    let stream = RecoveredStream { state: batch.state.clone(), base, runs, last_seq: batch.seq, ..Default::default() };
    Recovered { applied: before.applied.clone(), ..Recovered::from_log(&stream) }
}
