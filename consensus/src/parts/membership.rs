//! What configuration follows from a change, and whether those in it could go on. When it takes effect, and what must
//! be committed before, is each protocol's business.
//!
//! 1. No learner is promoted that lags, or that did not answer this leader lately: it would be a dead voter.
//! 2. No voter is removed whose peers could not commit and elect without it, and no quorum system is chosen that those alive
//!    are too few for: in force from its append on, it would stop the group until they are back.

use triune_transport::NodeId;

use crate::{AdminError, ConfigChange, Configuration, Quorums};

/// The configuration after `change`: joint where no single step will do ([`Configuration::settled`]), until the protocol
/// ends it or, where it needs no joint step, at once.
pub(crate) fn changed(
    config: &Configuration,
    change: &ConfigChange,
    caught_up: impl Fn(NodeId) -> bool,
    alive: impl Fn(NodeId) -> bool,
) -> Result<Configuration, AdminError> {
    let mut next = config.clone();
    match change {
        ConfigChange::AddLearner(node) => {
            if node.0 == 0 || config.contains(*node) {
                return Err(AdminError::Invalid("the replica is already a member"));
            }
            next.learners.insert(*node);
        }
        ConfigChange::Promote(node) => {
            if !next.learners.remove(node) {
                return Err(AdminError::Invalid("the replica is not a learner"));
            }
            if !caught_up(*node) {
                return Err(AdminError::LearnerLags);
            }
            next.voters.insert(*node);
        }
        ConfigChange::Remove(node) => {
            if !next.voters.remove(node) && !next.learners.remove(node) {
                return Err(AdminError::Invalid("the replica is not a member"));
            }
            if next.voters.is_empty() {
                return Err(AdminError::Invalid("the last voter cannot be removed"));
            }
        }
        ConfigChange::Replace { old, new } => {
            if !next.voters.remove(old) {
                return Err(AdminError::Invalid("the replica to replace is not a voter"));
            }
            if !next.learners.remove(new) {
                return Err(AdminError::Invalid("the replacement is not a learner"));
            }
            if !caught_up(*new) {
                return Err(AdminError::LearnerLags);
            }
            next.voters.insert(*new);
            next.quorums = Quorums::of(config.quorums.incoming().replaced(*old, *new));
        }
        ConfigChange::Quorums(system) => next.quorums = Quorums::of((**system).clone()),
    }
    let next = config.settled(next)?;
    let counts_anew = match change {
        ConfigChange::Remove(node) => config.voters.contains(node),
        ConfigChange::Quorums(_) => true,
        _ => false,
    };
    if counts_anew && !(next.is_commit_quorum(&alive) && next.is_election_quorum(&alive)) {
        return Err(AdminError::NoQuorum);
    }
    Ok(next)
}
