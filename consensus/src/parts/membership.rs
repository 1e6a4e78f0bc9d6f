//! Computes and validates the configuration that results from a change. Each protocol decides when it takes effect.
//!
//! 1. A learner is promoted only if it has caught up and recently responded to this leader.
//! 2. A removal or quorum change is rejected if the live voters could not commit and elect afterwards. It would stop
//!    the group until the others return.

use triune_transport::NodeId;

use crate::{AdminError, ConfigChange, Configuration, Quorums};

/// Returns the configuration after `change`. It is joint if a single step is unsafe ([`Configuration::transition_to`]),
/// and the protocol decides when to leave it. `caught_up` and `alive` are the leader's view of each member.
pub(crate) fn config_after(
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

    let next = config.transition_to(next)?;
    let changes_quorums = match change {
        ConfigChange::Remove(node) => config.voters.contains(node),
        ConfigChange::Quorums(_) => true,
        _ => false,
    };
    if changes_quorums && !(next.is_commit_quorum(&alive) && next.is_election_quorum(&alive)) {
        return Err(AdminError::NoQuorum);
    }
    Ok(next)
}
