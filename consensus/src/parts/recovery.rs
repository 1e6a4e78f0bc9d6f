//! The steps of a restart that do not depend on the protocol: rebuilding the log and its configurations.
//!
//! Each protocol decodes its own hard state, and decides whether it can start with a corrupt log.

use triune_storage::{Index, Position};
use triune_transport::NodeId;

use super::{Batch, ConfigStack, Intact, Log, intact};
use crate::{Config, Configuration, RecoverError, Recovered};

/// The index that the state machine has durably applied. It is before the start of the log if the state was lost.
pub(crate) fn recover_applied(from: &Recovered) -> Index {
    from.applied.as_ref().map_or(Index::ZERO, |descriptor| descriptor.position.index)
}

/// Fails if the state is lost, and `config` has no voter besides `node` that could lead and send a snapshot.
pub(crate) fn check_state(applied: Index, log: &Log, config: &Configuration, node: NodeId) -> Result<(), RecoverError> {
    if applied < log.base().index && config.voters.union(&config.outgoing).all(|voter| *voter == node) {
        return Err(RecoverError::Inconsistent("the log starts after the applied index"));
    }
    Ok(())
}

/// Returns the intact part of the log and, if the rest is corrupt, its first and last index.
pub(crate) fn recover_log(cfg: &Config, from: &Recovered) -> Result<(Log, Option<(Index, Index)>), RecoverError> {
    let Intact { base, runs, lost } = intact(from);
    let mut log = Log::recover(base, runs)?;
    log.measure(cfg, from.payload_bytes);
    // A replica that has forgotten its promises could vote twice in one epoch.
    if from.state.is_none() && log.last() != Position::ZERO && from.applied.is_none() {
        return Err(RecoverError::Inconsistent("the log has entries but the hard state is missing"));
    }
    Ok((log, lost))
}

/// Returns the log's configurations, given those `stored` in the hard state, and what the first step must write.
/// Resets the log if the state machine is ahead of it.
pub(crate) fn recover_configs(
    from: &Recovered,
    log: &mut Log,
    stored: Vec<(Index, Configuration)>,
) -> Result<(ConfigStack, Batch), RecoverError> {
    // A crash after a snapshot's install and before the log's reset leaves the state machine ahead of the log.
    let is_ahead = |applied: Position| applied.index >= log.base().index && !log.matches(applied);
    if let Some(descriptor) = from.applied.as_ref().filter(|descriptor| is_ahead(descriptor.position)) {
        log.reset(descriptor.position);
        let batch = Batch { reset: Some(descriptor.position), hard_state_changed: true, ..Batch::default() };
        return Ok((ConfigStack::new(descriptor.config_index, descriptor.config.clone()), batch));
    }
    let configs = if stored.is_empty() {
        // The replica has not written a hard state yet.
        ConfigStack::new(Index::ZERO, from.formed.clone().unwrap_or_default())
    } else {
        ConfigStack::recover(stored)?
    };
    // The log starts after corrupt entries that are applied. The hard state forgets their configurations, so the disk
    // must drop them too. Otherwise a start after a loss of the state would lack the configuration before the hole.
    let release = Some(log.base().index).filter(|base| *base > from.base.index);
    Ok((configs, Batch { release, ..Batch::default() }))
}
