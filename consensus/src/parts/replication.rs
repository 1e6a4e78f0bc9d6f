//! The steps of log replication that are the same in every protocol, as the provided methods of [`Replicates`].
//!
//! They keep the in-memory log, the configurations and the step's write consistent with each other. The protocol
//! decides which entries are accepted, truncated and committed.

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, Position};
use triune_transport::{Nanos, NodeId};

use super::{Applying, Batch, ConfigStack, Fetched, Fetches, Io, Log, Progress, Receiver, Uncommitted, has_bug};
use crate::{Config, Effects, EntryKind, FetchId, Proposal, Protocol};

/// The fields of a replica that change together with its log.
pub(crate) struct LogParts<'a> {
    pub(crate) cfg: &'a Config,
    pub(crate) log: &'a mut Log,
    pub(crate) configs: &'a mut ConfigStack,
    pub(crate) commit: &'a mut Index,
    pub(crate) apply: &'a mut Applying,
    pub(crate) io: &'a mut Io,
    pub(crate) batch: &'a mut Batch,
    pub(crate) fetches: &'a mut Fetches,
    pub(crate) receiver: &'a mut Receiver,
}

/// A replica that keeps a log, and tracks its peers' logs while it leads.
pub(crate) trait Replicates: Protocol {
    fn log_parts(&mut self) -> LogParts<'_>;

    /// The progress of all peers, or `None` if this replica has no leader state.
    fn peers(&self) -> Option<impl Iterator<Item = &Progress>>;

    fn peer(&self, node: NodeId) -> Option<&Progress>;

    fn peer_mut(&mut self, node: NodeId) -> Option<&mut Progress>;

    /// Handles a configuration entry that was just appended at `index`.
    fn on_config_appended(&mut self, index: Index, head: Bytes);

    /// Whether the injected bug that applies entries before they are durable is enabled.
    fn has_early_apply_bug(&self) -> bool {
        false
    }

    /// Appends the proposals that fit the limit on uncommitted bytes as entries of `epoch`, and responds to each
    /// proposer.
    fn append_proposals(
        &mut self,
        proposals: &mut Vec<Proposal>,
        epoch: Epoch,
        uncommitted: &mut Uncommitted,
        out: &mut Effects<Self::Msg>,
    ) {
        let LogParts { cfg, log, batch, .. } = self.log_parts();
        if batch.entries.capacity() == 0 {
            batch.entries = out.spare_entries();
        }
        batch.entries.reserve(proposals.len());
        let next = Position { epoch, index: log.last().index.next() };
        let bytes_max = cfg.uncommitted_bytes_max;
        uncommitted.admit(proposals, next, bytes_max, |entry| self.append(entry), out);
    }

    /// Appends an entry to the log and to this step's write.
    fn append(&mut self, entry: Entry) {
        self.log_parts().batch.entries.push(entry.clone());
        self.append_in_memory(entry);
    }

    /// Appends the entries of a message, and reuses their vector for the write.
    fn append_all(&mut self, mut entries: Vec<Entry>) {
        for entry in &entries {
            self.append_in_memory(entry.clone());
        }
        let batch = self.log_parts().batch;
        if batch.entries.is_empty() {
            batch.entries = entries;
        } else {
            batch.entries.append(&mut entries);
        }
    }

    fn append_in_memory(&mut self, entry: Entry) {
        let index = entry.position.index;
        let config = (entry.kind == EntryKind::Config as u8).then(|| entry.head.clone());
        self.log_parts().log.append(entry);
        if let Some(head) = config {
            self.on_config_appended(index, head);
        }
    }

    /// Removes the entries from `index` on, and any configurations among them, in memory and in this step's write.
    fn truncate_log(&mut self, index: Index) {
        let LogParts { cfg, log, configs, io, batch, .. } = self.log_parts();
        assert!(batch.entries.is_empty(), "a step truncates before it appends");
        log.truncate_from(index);
        if !has_bug!(cfg, StaleCompletion | PaxosStaleCompletion) {
            io.truncate_from(index);
        }
        batch.truncate_from = Some(index);
        if configs.truncate_from(index) {
            batch.hard_state_changed = true;
        }
    }

    /// Passes the committed entries ≤ `upto` to the state machine. Each batch waits until it is durable here.
    fn emit_applies(&mut self, upto: Index, out: &mut Effects<Self::Msg>) {
        let ungated = self.has_early_apply_bug();
        let LogParts { log, apply, io, fetches, receiver, .. } = self.log_parts();
        if !receiver.is_installing() {
            apply.emit(log, io, upto, fetches, ungated, out);
        }
    }

    /// Passes fetched entries to the state machine, if they were read for it.
    fn apply_fetched(&mut self, req: FetchId, entries: Option<Vec<Entry>>, out: &mut Effects<Self::Msg>) -> Fetched {
        let ungated = self.has_early_apply_bug();
        let LogParts { log, commit, apply, io, .. } = self.log_parts();
        apply.on_entries(req, entries, log, io, *commit, ungated, out)
    }

    /// Evicts entries from the log's cache.
    fn trim_cache(&mut self) {
        let applied = self.log_parts().apply.applied();
        let slowest = self.peers().map(|peers| peers.map(|peer| peer.matched).fold(applied, Index::min));
        let LogParts { cfg, log, commit, io, .. } = self.log_parts();
        // Only durable entries can be read back. A leader also keeps uncommitted ones, which it still has to send.
        match slowest {
            Some(slowest) => log.trim(cfg, io.durable_last().min(*commit), slowest),
            None => log.trim(cfg, io.durable_last(), applied),
        }
    }

    /// Stops batching for a peer whose clients wait for the commit index.
    fn on_waiting(&mut self, node: NodeId) {
        if let Some(peer) = self.peer_mut(node) {
            peer.batching.interrupt();
        }
    }

    /// When the first message that waits for a batch is due.
    fn batch_deadline(&self) -> Option<Nanos> {
        self.peers()?.filter_map(|peer| peer.batching.deadline()).min()
    }

    /// Whether this replica leads, and `node` has asked it for a snapshot.
    fn has_peer_lost_state(&self, node: NodeId) -> bool {
        self.peer(node).is_some_and(Progress::has_lost_state)
    }
}
