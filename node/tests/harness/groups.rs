//! The data groups and cache slots of a [`Cluster`] that runs without TLS and authentication.

use std::process::Command;

use serde_json::Value;

use super::cluster::{Cluster, Server, output};
use super::wait::until;

/// A group as one member sees it. Members appear by name, such as `m0`.
#[derive(Debug)]
pub struct Group {
    pub id: u32,
    pub leader: Option<String>,
    /// The preferred leader is the first.
    pub voters: Vec<String>,
}

impl Group {
    /// Whether its leader is the one that the planner wants, so that no transfer is to come.
    fn has_preferred_leader(&self) -> bool {
        self.leader.is_some() && (self.id == 0 || self.leader.as_ref() == self.voters.first())
    }
}

impl Cluster {
    /// Like [`Self::start_with`], followed by [`Self::add_data_groups`].
    pub fn start_with_data_groups(server: Server, count: usize, extra: &[&'static str]) -> Self {
        let cluster = Self::start_with(server, extra);
        cluster.add_data_groups(count);
        cluster
    }

    /// Adds data groups, which are numbered from 2000, and waits until they are [placed](Self::await_placement). The
    /// members may still be starting.
    pub fn add_data_groups(&self, count: usize) {
        self.await_placement();
        let existing = || until("the groups are listed", || self.groups(self.running()[0])).len() - 1;
        let total = existing() + count;
        // The command is not idempotent, and an attempt that fails may have added the groups.
        until("the data groups are added", || {
            let missing = total - existing();
            (missing == 0 || self.try_command(&format!("group add {missing}")).is_ok()).then_some(())
        });
        for at in self.running() {
            until("new topics use the groups", || (self.placement(at)?["data_groups_in_use"] == total).then_some(()));
        }
        self.await_placement();
    }

    /// Waits until each running member knows a leader of every group, and expects no move of a replica or of a
    /// leadership. Tests must not race with those.
    pub fn await_placement(&self) {
        let is_settled = |at| {
            self.placement(at).is_some_and(|placement| {
                let has_started = |member: &Value| member["is_started"] == true;
                placement["is_balanced"] == true
                    && placement["members"].as_array().unwrap().iter().all(has_started)
                    && groups_in(&placement).iter().all(Group::has_preferred_leader)
            })
        };
        until("the groups are placed and have leaders", || self.running().into_iter().all(is_settled).then_some(()));
    }

    /// Lists all groups, beginning with group 0. Returns `None` if the member does not respond.
    pub fn groups(&self, at: usize) -> Option<Vec<Group>> {
        self.placement(at).as_ref().map(groups_in)
    }

    /// Moves the slots of a range or a `{tag}` in the cluster port's database, and waits until they have arrived.
    pub fn move_slots(&self, slots: &str, group: u32) {
        self.command_succeeds(&format!("slots move {slots} --to {group} {}", self.sharding_flags()));
    }

    /// Spreads the cluster port's database over all data groups, and waits until group 0 has none of its slots.
    pub fn spread_slots(&self) {
        let count = until("the groups are listed", || self.groups(self.running()[0])).len() - 1;
        self.command_succeeds(&format!("slots spread --groups {count} {}", self.sharding_flags()));
    }

    fn sharding_flags(&self) -> String {
        format!("--force --database {}", self.cluster_database())
    }

    /// Adds the first two data groups, and gives each a third of the slots. The keys `b`, `c` and `a` are then in the
    /// groups 0, 2000 and 2001.
    pub fn divide_slots_among_three_groups(&self) {
        self.add_data_groups(2);
        self.move_slots("5461-10921", 2000);
        self.move_slots("10922-16383", 2001);
    }

    /// Repeats an idempotent command of `triune` until it succeeds, and returns its output.
    pub fn command_succeeds(&self, line: &str) -> String {
        until(&format!("`triune {line}` succeeds"), || self.try_command(line).ok())
    }

    /// Runs a command at the first running member, and shows its error in the test's output.
    fn try_command(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_triune"));
        command.args(line.split(' ')).args(["--timeout=30s", "--endpoints", &self.endpoints()[self.running()[0]]]);
        output(&mut command).inspect_err(|error| eprintln!("triune {line}: {error}"))
    }

    /// Returns what `triune group list --json` prints.
    fn placement(&self, at: usize) -> Option<Value> {
        serde_json::from_str(self.admin_page(at, "/api/groups")?.split_once("\r\n\r\n")?.1).ok()
    }
}

fn groups_in(placement: &Value) -> Vec<Group> {
    let name = |name: &Value| name.as_str().map(str::to_owned);
    let group = |group: &Value| Group {
        id: group["group"].as_u64().unwrap().try_into().unwrap(),
        leader: name(&group["leader"]),
        voters: group["voters"].as_array().unwrap().iter().filter_map(name).collect(),
    };
    placement["groups"].as_array().unwrap().iter().map(group).collect()
}
