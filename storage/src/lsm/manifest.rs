//! The list of a table's runs, and the choice of those to merge.
//!
//! 1. A run that is being merged into is followed by its inputs. No run takes part in two merges.
//! 2. Only the runs after the last merge can begin another. They are small, so it overtakes the older ones.

use bytes::Bytes;
use prost::Message;

use super::sample::Sample;
use crate::{StoreError, StoreView, Table};

/// The inner store's table for manifests and blocks.
pub(super) const OWN_TABLE: Table = Table(0);

#[derive(Clone, Message)]
pub(super) struct Manifest {
    /// Oldest first.
    #[prost(message, repeated, tag = "1")]
    runs: Vec<SortedRun>,
    /// The last ID assigned to a run or to a value with blobs.
    #[prost(uint64, tag = "2")]
    last_id: u64,
    /// It is incomplete while all runs are being merged.
    #[prost(message, required, tag = "3")]
    pub(super) sample: Sample,
}

/// A run's metadata. The counts cover all rows written to it, even if a merge has consumed some.
#[derive(Clone, Message)]
pub(super) struct SortedRun {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    /// The size of its blocks, and of the blobs that they refer to.
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
    #[prost(uint64, tag = "3")]
    pub(super) rows: u64,
    #[prost(uint64, tag = "4")]
    pub(super) deletions: u64,
    /// How many of the following runs are being merged into it.
    #[prost(uint32, tag = "5")]
    inputs: u32,
}

impl Manifest {
    pub(super) fn read(view: &dyn StoreView, table: Table) -> Result<Self, StoreError> {
        let manifest = Self::decode(view.get(OWN_TABLE, &[table.0])?.unwrap_or_default()).ok();
        manifest
            .filter(|manifest| manifest.merges_end() <= manifest.len())
            .ok_or(StoreError::Corrupt { table: table.0 })
    }

    pub(super) fn row(&self, table: Table) -> (Table, Bytes, Option<Bytes>) {
        (OWN_TABLE, vec![table.0].into(), Some(self.encode_to_vec().into()))
    }

    pub(super) fn runs(&self) -> &[SortedRun] {
        &self.runs
    }

    pub(super) const fn len(&self) -> usize {
        self.runs.len()
    }

    pub(super) fn run_mut(&mut self, at: usize) -> &mut SortedRun {
        self.runs.get_mut(at).expect("the index comes from the manifest")
    }

    pub(super) fn inputs(&self, at: usize) -> &[SortedRun] {
        self.runs.get(at).and_then(|run| self.runs.get(at + 1..=at + run.inputs as usize)).unwrap_or_default()
    }

    /// The runs that are newer than the inputs of the merge into `at`, and consist mostly of deletions.
    pub(super) fn later_deletions(&self, at: usize) -> impl Iterator<Item = &SortedRun> {
        self.runs.iter().skip(at + 1 + self.inputs(at).len()).filter(|run| run.deletions > run.rows / 2)
    }

    pub(super) fn is_at_rest(&self) -> bool {
        self.merges_end() == 0
    }

    /// The newest run, unless a merge reads it.
    pub(super) fn newest_at_rest(&self) -> Option<&SortedRun> {
        self.runs.last().filter(|_| self.merges_end() < self.len())
    }

    pub(super) const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Adds an empty run as the newest, and returns its index.
    pub(super) fn add_run(&mut self) -> usize {
        self.insert(self.len());
        self.len() - 1
    }

    /// Begins a merge if one is due. Returns the index of the output of the newest merge.
    pub(super) fn next_merge(&mut self, block_bytes: u64, fan_in: u64, merges_all: bool) -> Option<usize> {
        let merges_all = match self.runs.as_slice() {
            [] => false,
            // The older runs have ended up empty, so its deletions have nothing left to hide.
            [only] => only.deletions > 0,
            _ => self.is_at_rest() && (merges_all || self.wastes_space(block_bytes)),
        };
        if let Some(first) = merges_all.then_some(0).or_else(|| self.oldest_outgrown(block_bytes, fan_in)) {
            self.insert(first);
        }
        self.runs.iter().rposition(|run| run.inputs > 0)
    }

    pub(super) fn end_merge(&mut self, at: usize) {
        let inputs = std::mem::take(&mut self.run_mut(at).inputs) as usize;
        let is_empty = self.run_mut(at).rows == 0;
        self.runs.drain(at + usize::from(!is_empty)..=at + inputs);
    }

    /// Adds an empty run, and makes all after it its inputs.
    fn insert(&mut self, at: usize) {
        if at == 0 {
            self.sample = Sample::default();
        }
        let id = self.next_id();
        let inputs = (self.len() - at) as u32;
        self.runs.insert(at, SortedRun { id, inputs, ..SortedRun::default() });
    }

    /// The index after the last run that takes part in a merge.
    fn merges_end(&self) -> usize {
        let merging = self.runs.iter().enumerate().filter(|(_, run)| run.inputs > 0);
        merging.map(|(at, run)| at + 1 + run.inputs as usize).max().unwrap_or(0)
    }

    /// Whether half of all bytes may be dead. Each newer row is assumed to replace one of the oldest run, unless the
    /// sample shows that too much is live for that.
    fn wastes_space(&self, block_bytes: u64) -> bool {
        let Some((oldest, newer)) = self.runs.split_first() else { return false };
        let sum = |of: fn(&SortedRun) -> u64| newer.iter().map(of).fold(0, u64::saturating_add);
        // A deletion is short, but frees a whole row.
        let deleted = sum(|run| run.deletions).saturating_mul(oldest.bytes / oldest.rows.max(1));
        let newer_bytes = sum(|run| run.bytes);
        let bytes = oldest.bytes.saturating_add(newer_bytes);
        // The sample may be too high by chance. A quarter is about three times its standard error.
        let live_bytes_min = self.sample.live_bytes() / 4 * 3;
        let replaced = newer_bytes.min(bytes.saturating_sub(live_bytes_min));
        replaced.saturating_add(deleted) >= (bytes / 2).max(SLACK_BLOCKS * block_bytes)
    }

    /// The oldest run that a merge with all newer ones would enlarge `fan_in` times. Runs below a block count as equal.
    fn oldest_outgrown(&self, block_bytes: u64, fan_in: u64) -> Option<usize> {
        let (mut bytes, mut oldest) = (0_u64, None);
        for (at, run) in self.runs.iter().enumerate().skip(self.merges_end()).rev() {
            let own = run.bytes.max(block_bytes);
            bytes = bytes.saturating_add(own);
            oldest = (bytes / fan_in >= own).then_some(at).or(oldest);
        }
        oldest
    }
}

/// Less dead space than this is not worth a merge.
const SLACK_BLOCKS: u64 = 128;
