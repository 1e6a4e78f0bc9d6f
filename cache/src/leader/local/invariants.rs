//! The invariants of a [`Leader`] between two steps of the server. Tests and the simulator check them.

use std::collections::BTreeSet;

use triune_transport::GroupId;

use super::{Leader, Stage, Task};

impl Leader {
    pub(crate) fn check_invariants(&self, group: GroupId, epoch: u64) {
        assert_eq!((self.group, self.epoch), (group, epoch), "a leader has outlived its term");
        self.scripts.check_invariants();
        assert_eq!(self.stage == Stage::Starting, self.leader_number.is_none(), "a leader serves without a number");
        assert!(self.begun || self.stage == Stage::Starting, "a leader serves before it has applied earlier terms");

        let mut callers = BTreeSet::new();
        for (_, task) in self.queue.iter().chain(&self.deferred) {
            if let Task::Job(node, job) = task {
                assert!(callers.insert((*node, job.call)), "a job waits twice, and could run twice");
            }
        }
    }
}
