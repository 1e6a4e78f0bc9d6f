//! Plans the forced recovery of a data group that has permanently lost its quorum: `triune group recover`.
//!
//! The survivor is the one disk on which the group continues, with whatever entries it has. That can lose committed
//! writes, so the request is rejected while the group may still recover by itself. See [`crate::placement`].
//!
//! This file only checks the request and chooses the survivor. The caller logs the change in group 0.

use triune_transport::{GroupId, Nanos, NodeId};

use super::super::pipeline::Pipeline;
use super::Frontend;
use crate::error::RequestError;
use crate::placement::op::{Change, Target};
use crate::placement::planner::HostState;

impl Frontend {
    /// Returns the change that leaves `group` to its survivor. `from` is the operator's choice of that disk. With
    /// `allow_empty`, the group may continue without its data if no voter runs.
    pub(crate) fn plan_recovery(
        &self,
        now: Nanos,
        group: GroupId,
        from: Option<NodeId>,
        allow_empty: bool,
    ) -> Result<Change, RequestError> {
        let rejection = |text: &str| RequestError::Invalid(format!("cannot recover group {group}: {text}").into());
        let row = self.state.placement.rows.get(&group);
        let row = row.ok_or_else(|| rejection("it is not a data group; see `triune group list`"))?;

        let runs = |disk: &NodeId| self.is_reachable(*disk);
        let has_majority = |disks: Vec<NodeId>| 2 * disks.iter().filter(|disk| runs(disk)).count() > disks.len();
        // During a move, a group may need a majority of both its old and its new voters.
        if has_majority(row.voters().collect()) && has_majority(row.target().collect()) {
            return Err(rejection("most of its voters are running, so it needs no recovery"));
        }
        let has_just_stopped = |disk| {
            let since = self.down_since.get(&disk).or(self.started_at.as_ref());
            !runs(&disk) && since.is_none_or(|since| now < since.after(SILENCE_MIN))
        };
        if self.pipelines.get(&group).and_then(Pipeline::leader).is_some() || row.voters().any(has_just_stopped) {
            return Err(rejection("it has a leader, or its voters have only just stopped; retry in a few seconds"));
        }

        // In a move, the old replica may have left the group already, or the new one may still be empty.
        let replicas = Vec::from_iter(row.voters().chain(row.incoming()).filter(runs));
        let survivor = match from.or_else(|| row.voters().find(runs)) {
            Some(survivor) if !replicas.contains(&survivor) => {
                return Err(rejection("that member has no running replica of it"));
            }
            Some(_) if from.is_none() && replicas.len() > 1 => {
                return Err(rejection("it was moving, and several replicas are left. Choose one with --from"));
            }
            Some(survivor) => survivor,
            None if allow_empty => {
                // The group continues on the member that it was moving to, or else on the one with the fewest data
                // groups.
                let hosts = self.overview(now).hosts.into_iter().filter(|host| host.state == HostState::Up);
                let load = |disk: &NodeId| self.state.placement.data_rows().filter(|(_, it)| it.names(*disk)).count();
                let survivor = row.incoming().find(runs).or_else(|| hosts.map(|host| host.disk).min_by_key(load));
                survivor.ok_or_else(|| rejection("no member can host it"))?
            }
            None => {
                return Err(rejection(
                    "none of its voters is running. Start one, or pass --allow-empty to continue without its records and cache keys",
                ));
            }
        };
        Ok(Change::Recover(Target { group: group.0, version: row.version, disks: vec![survivor.0] }))
    }
}

/// How long voters must be unreachable to count as lost. A member that has just started, or has lost a link for a
/// moment, must not mistake running voters for lost ones.
const SILENCE_MIN: Nanos = Nanos::from_secs(5);
