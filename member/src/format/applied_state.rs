//! A group's applied state: the row that records the last log entry reflected in its other rows.
//!
//! It also holds the replicated metadata that belongs to no store, such as the configuration and the time. Every flush
//! and every snapshot includes it. After a start, the member replays the log from this position.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_consensus::{Configuration, Quorums, SnapshotDescriptor};
use triune_storage::{Index, Position, StoreView, Table};
use triune_transport::NodeId;

use crate::error::{OlderFormat, StateError};
use crate::format::cut::Fence;
use crate::format::rewind::PendingRewind;
use crate::format::time::Time;
use crate::limits::LoggedLimits;
use crate::random::mix;
use crate::version::ClusterVersion;

/// Holds the applied state, under the key `mark`. In group 0, the system tables use the other keys.
pub(crate) const META_TABLE: Table = Table(4);
/// Holds one row for each open session.
pub(crate) const SESSION_TABLE: Table = Table(5);

/// Returns the position and configuration of the state in `view`, or `None` if it is empty.
///
/// # Errors
/// If the applied state cannot be read.
pub fn applied_descriptor(view: &dyn StoreView) -> Result<Option<SnapshotDescriptor>, StateError> {
    Ok(AppliedState::read(view)?.as_ref().map(AppliedState::snapshot_descriptor))
}

/// Fails if this row of a snapshot is an applied state with an older format. Other faults are found when the rows are
/// loaded.
pub(super) fn check_format(table: Table, key: &[u8], row: &[u8]) -> Result<(), OlderFormat> {
    if table == META_TABLE
        && key == APPLIED_STATE_KEY
        && let Ok(applied) = AppliedStateRow::decode(row)
    {
        OlderFormat::check(applied.format)?;
    }
    Ok(())
}

/// A group's applied position and replicated metadata. [`AppliedStateRow`] is its encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppliedState {
    /// The highest cluster version of any command applied. It is stored as the format of the rows.
    pub(crate) version: ClusterVersion,
    /// The last applied entry.
    pub(crate) position: Position,
    /// The last applied configuration, and the index of its entry.
    pub(crate) config: Arc<Configuration>,
    pub(crate) config_index: Index,
    /// The index of the newest configuration that a quorum of its voters is known to have on disk.
    pub(crate) settled_index: Index,
    /// A leader changes this group's configuration only once it has applied group 0 up to this index. An older member
    /// table could revert a change.
    pub(crate) table_index_min: Index,
    /// The limits that decide the result of an entry, as a leader has logged them.
    pub(crate) limits: LoggedLimits,
    /// The highest log time of any applied command. Log time measures elapsed time, and never steps.
    pub(crate) stamp_ms: u64,
    /// The wall-clock time minus log time, according to the last command. `None` until a command is applied.
    pub(crate) wall_offset_ms: Option<i64>,
    /// Set from a restore or a forced recovery until the next command, which notifies the stores.
    pub(crate) rewind: Option<PendingRewind>,
    /// Whether another cluster is taking over, so that this group rejects all clients.
    pub(crate) is_fenced: bool,
    /// The attempt of the last [`Fence`], or 0.
    pub(crate) fence_attempt: u64,
    /// A hash chain over the results that no store's digest covers.
    pub(crate) chain: u64,
}

impl AppliedState {
    /// Returns `None` if the rows are empty.
    pub(crate) fn read(view: &dyn StoreView) -> Result<Option<Self>, StateError> {
        let Some(row) = view.get(META_TABLE, APPLIED_STATE_KEY)? else { return Ok(None) };
        let row = AppliedStateRow::decode(row).map_err(|_| corrupt())?;
        Ok(Some(row.try_into()?))
    }

    pub(crate) fn row(&self) -> (Table, Bytes, Option<Bytes>) {
        let ids = |set: &BTreeSet<NodeId>| set.iter().map(|node| node.0).collect();
        let row = AppliedStateRow {
            format: self.version.0.into(),
            epoch: self.position.epoch.0,
            index: self.position.index.0,
            voters: ids(&self.config.voters),
            outgoing: ids(&self.config.outgoing),
            learners: ids(&self.config.learners),
            config_index: self.config_index.0,
            stamp_ms: self.stamp_ms,
            wall_offset_ms: self.wall_offset_ms,
            rewind: self.rewind,
            is_fenced: self.is_fenced,
            fence_attempt: self.fence_attempt,
            chain: self.chain,
            quorums: self.config.quorums.encode(),
            settled_index: self.settled_index.0,
            table_index_min: self.table_index_min.0,
            limits: Some(self.limits.clone()),
        };
        (META_TABLE, Bytes::from_static(APPLIED_STATE_KEY), Some(row.encode_to_vec().into()))
    }

    /// Returns `None` if the group has never been fenced.
    pub(crate) fn fence(&self) -> Option<Fence> {
        let fence = Fence { attempt: self.fence_attempt, is_lifted: !self.is_fenced };
        (self.fence_attempt > 0).then_some(fence)
    }

    pub(crate) fn time(&self) -> Time {
        Time { log_ms: self.stamp_ms, wall_offset_ms: self.wall_offset_ms.unwrap_or(0) }
    }

    pub(crate) fn snapshot_descriptor(&self) -> SnapshotDescriptor {
        SnapshotDescriptor { position: self.position, config: (*self.config).clone(), config_index: self.config_index }
    }

    /// Like [`Self::snapshot_descriptor`], but `None` if no entry has been applied.
    pub(crate) fn restart_descriptor(&self) -> Option<SnapshotDescriptor> {
        (self.position.index > Index::ZERO).then(|| self.snapshot_descriptor())
    }

    /// Records a result of the entry that is being applied, which is the one after `position`.
    pub(crate) const fn extend_chain(&mut self, result: u64) {
        self.chain = mix(mix(self.chain.wrapping_add(self.position.index.0 + 1)).wrapping_add(result));
    }

    /// Whether a quorum has the configuration on disk. Until then, members may fall back to the previous one, and need a
    /// disk that this one left out.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled_index >= self.config_index
    }
}

impl TryFrom<AppliedStateRow> for AppliedState {
    type Error = StateError;

    fn try_from(row: AppliedStateRow) -> Result<Self, StateError> {
        OlderFormat::check(row.format)?;
        let known = u8::try_from(row.format).ok().map(ClusterVersion).filter(|it| *it <= ClusterVersion::READABLE_MAX);
        let version = known.ok_or(StateError::Newer { found: row.format, known: ClusterVersion::NEWEST.0.into() })?;
        let set = |ids: Vec<u64>| ids.into_iter().map(NodeId).collect();
        Ok(Self {
            version,
            position: Position::new(row.epoch, row.index),
            config: Arc::new(Configuration {
                voters: set(row.voters),
                outgoing: set(row.outgoing),
                learners: set(row.learners),
                quorums: Quorums::decode(row.quorums).map_err(|_| corrupt())?,
            }),
            config_index: Index(row.config_index),
            settled_index: Index(row.settled_index),
            table_index_min: Index(row.table_index_min),
            limits: row.limits.unwrap_or_default(),
            stamp_ms: row.stamp_ms,
            wall_offset_ms: row.wall_offset_ms,
            rewind: row.rewind,
            is_fenced: row.is_fenced,
            fence_attempt: row.fence_attempt,
            chain: row.chain,
        })
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
struct AppliedStateRow {
    /// The [`ClusterVersion`].
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(fixed64, tag = "2")]
    epoch: u64,
    #[prost(fixed64, tag = "3")]
    index: u64,
    #[prost(fixed64, repeated, tag = "4")]
    voters: Vec<u64>,
    #[prost(fixed64, repeated, tag = "5")]
    outgoing: Vec<u64>,
    #[prost(fixed64, repeated, tag = "6")]
    learners: Vec<u64>,
    #[prost(fixed64, tag = "7")]
    config_index: u64,
    #[prost(fixed64, tag = "8")]
    stamp_ms: u64,
    #[prost(bool, tag = "20")]
    is_fenced: bool,
    #[prost(uint64, tag = "21")]
    fence_attempt: u64,
    #[prost(fixed64, tag = "9")]
    chain: u64,
    #[prost(bytes = "bytes", tag = "10")]
    quorums: Bytes,
    #[prost(fixed64, tag = "11")]
    settled_index: u64,
    #[prost(fixed64, tag = "12")]
    table_index_min: u64,
    #[prost(message, optional, tag = "13")]
    limits: Option<LoggedLimits>,
    #[prost(sint64, optional, tag = "14")]
    wall_offset_ms: Option<i64>,
    #[prost(message, optional, tag = "15")]
    rewind: Option<PendingRewind>,
}

fn corrupt() -> StateError {
    StateError::Corrupt { key: APPLIED_STATE_KEY.to_vec() }
}

pub(crate) const APPLIED_STATE_KEY: &[u8] = b"mark";
/// The only row of the system tables that a restore keeps: the successor of an encrypted archive is encrypted too.
pub(crate) const RECIPIENTS_KEY: &[u8] = b"recipients";

#[cfg(test)]
mod tests {
    use triune_storage::{MemStore, OrderedStore, StoreBatch};

    use super::*;

    const FORMAT: u32 = ClusterVersion::NEWEST.0 as u32;

    fn read(row: Option<Bytes>) -> Result<Option<AppliedState>, StateError> {
        let store = MemStore::new();
        store.commit(StoreBatch { ops: vec![(META_TABLE, APPLIED_STATE_KEY.into(), row)] }).unwrap();
        AppliedState::read(&*store.view().unwrap())
    }

    #[test]
    fn an_applied_state_round_trips() {
        let applied = AppliedState {
            version: ClusterVersion::NEWEST,
            position: Position::new(3, 9),
            config: Arc::new(Configuration::of([NodeId(10), NodeId(20)])),
            config_index: Index(4),
            settled_index: Index(2),
            table_index_min: Index(7),
            limits: LoggedLimits::default(),
            stamp_ms: 77,
            wall_offset_ms: Some(-8),
            rewind: Some(PendingRewind { is_promotion: true, ..PendingRewind::default() }),
            is_fenced: true,
            fence_attempt: 2,
            chain: 5,
        };
        assert_eq!(read(applied.row().2), Ok(Some(applied)));
        assert_eq!(read(None), Ok(None));
    }

    #[test]
    fn an_applied_state_of_an_older_format_is_rejected() {
        let older = AppliedStateRow { format: u32::from(ClusterVersion::OLDEST.0) - 1, ..AppliedStateRow::default() }
            .encode_to_vec();
        assert_eq!(check_format(META_TABLE, APPLIED_STATE_KEY, &older), Err(OlderFormat));
        assert_eq!(read(Some(older.into())), Err(OlderFormat.into()));
    }

    #[test]
    fn a_newer_or_corrupt_applied_state_is_rejected() {
        // The next version is `ClusterVersion::TEST`, which a test can load.
        let newer = AppliedStateRow { format: FORMAT + 2, ..AppliedStateRow::default() }.encode_to_vec();
        assert_eq!(read(Some(newer.into())), Err(StateError::Newer { found: FORMAT + 2, known: FORMAT }));
        assert_eq!(read(Some(Bytes::from_static(b"\xff"))), Err(corrupt()));
    }
}
