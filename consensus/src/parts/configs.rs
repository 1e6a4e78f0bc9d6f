//! The configurations in a replica's log: the one that is active at the log's base, and those of later entries.
//!
//! Each protocol decides when a configuration takes effect: Raft at append, Paxos when the stop-sign is decided, Zab at
//! commit. The stack keeps them in log order and removes truncated ones.

use triune_storage::Index;

use super::Log;
#[cfg(feature = "check")]
use super::StateHash;
use crate::{Configuration, Effect, Effects, RecoverError};

/// Configurations with the index of their entry, oldest first.
///
/// Invariant: never empty; indexes strictly rise; all but the first are above the log's base.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigStack(Vec<(Index, Configuration)>);

impl ConfigStack {
    pub(crate) fn new(index: Index, config: Configuration) -> Self {
        Self(vec![(index, config)])
    }

    /// Rebuilds the stack from a hard state, and checks the invariant.
    pub(crate) fn recover(stack: Vec<(Index, Configuration)>) -> Result<Self, RecoverError> {
        let rising = stack.iter().zip(stack.iter().skip(1)).all(|((a, _), (b, _))| a < b);
        if stack.is_empty() || !rising {
            return Err(RecoverError::BadState);
        }
        Ok(Self(stack))
    }

    /// The newest configuration, committed or not.
    pub(crate) fn latest(&self) -> &(Index, Configuration) {
        self.0.last().expect("the stack is never empty")
    }

    /// The newest configuration at or below `index`, or the oldest if all are above it.
    pub(crate) fn at(&self, index: Index) -> &(Index, Configuration) {
        self.0.iter().rev().find(|(at, _)| *at <= index).unwrap_or_else(|| self.oldest())
    }

    /// The configuration that is active at `index`, and all later ones.
    #[cfg(feature = "paxos")]
    pub(crate) fn since(&self, index: Index) -> impl Iterator<Item = &Configuration> {
        let first = self.at(index).0;
        self.iter().filter(move |(at, _)| *at >= first).map(|(_, config)| config)
    }

    /// The configuration before the newest, unless it was compacted.
    #[cfg(feature = "raft")]
    pub(crate) fn previous(&self) -> Option<&Configuration> {
        self.0.iter().rev().nth(1).map(|(_, config)| config)
    }

    fn oldest(&self) -> &(Index, Configuration) {
        self.0.first().expect("the stack is never empty")
    }

    pub(crate) fn push(&mut self, index: Index, config: Configuration) {
        assert!(index > self.latest().0, "configurations must be in log order");
        tracing::debug!(?index, ?config, "configuration change appended");
        self.0.push((index, config));
    }

    /// Removes configurations from `index` on. Returns whether there were any.
    pub(crate) fn truncate_from(&mut self, index: Index) -> bool {
        let before = self.0.len();
        self.0.retain(|(at, _)| *at < index);
        assert!(!self.0.is_empty(), "a truncation removed the configuration at the base");
        let discarded = self.0.len() != before;
        if discarded {
            tracing::debug!(?index, config = ?self.latest().1, "uncommitted configuration change discarded");
        }
        discarded
    }

    /// [`Self::truncate_from`] for recovery: the stack comes from the disk, so a contradiction is an error.
    pub(crate) fn truncate_corrupt(&mut self, first: Index) -> Result<(), RecoverError> {
        if self.oldest().0 >= first {
            return Err(RecoverError::Inconsistent("no configuration precedes the corrupt entries"));
        }
        self.truncate_from(first);
        Ok(())
    }

    /// Removes configurations older than the one active at `base`. No truncation can restore them.
    pub(crate) fn release(&mut self, base: Index) {
        let keep = self.0.partition_point(|(at, _)| *at <= base).saturating_sub(1);
        self.0.drain(..keep);
    }

    #[cfg(any(feature = "check", feature = "paxos", feature = "zab"))]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(Index, Configuration)> {
        self.0.iter()
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        for (index, config) in self.iter() {
            hash.index(*index);
            hash.config(config);
        }
    }

    pub(crate) fn to_vec(&self) -> Vec<(Index, Configuration)> {
        self.0.clone()
    }
}

/// Compacts the log up to `target`, if there is one.
pub(crate) fn release<M>(log: &mut Log, configs: &mut ConfigStack, target: Option<Index>, out: &mut Effects<M>) {
    if let Some(upto) = target {
        log.release(upto);
        configs.release(upto);
        out.push(Effect::Release { upto });
    }
}

#[cfg(test)]
mod tests {
    use triune_transport::NodeId;

    use super::*;

    fn stack() -> Vec<(Index, Configuration)> {
        let of = |ids: [u64; 2]| Configuration::of(ids.map(NodeId));
        let joint = Configuration { outgoing: of([1, 3]).voters, ..of([1, 2]) };
        vec![(Index(0), Configuration::of([NodeId(1)])), (Index(41), joint)]
    }

    #[test]
    fn a_truncated_configuration_uncovers_the_one_before() {
        let mut stack = ConfigStack::recover(stack()).expect("rising");
        assert!(stack.latest().1.is_joint());
        assert!(stack.truncate_from(Index(41)));
        assert!(!stack.latest().1.is_joint());
        assert!(!stack.truncate_from(Index(41)));
    }

    #[test]
    fn a_release_keeps_the_configuration_in_force_at_the_base() {
        let mut stack = ConfigStack::recover(stack()).expect("rising");
        stack.release(Index(40));
        assert_eq!(stack.to_vec().len(), 2);
        stack.release(Index(41));
        assert_eq!(stack.to_vec().len(), 1);
    }
}
