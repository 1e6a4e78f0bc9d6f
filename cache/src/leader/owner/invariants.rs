//! The invariants of an [`Owner`] between two steps of the server. Tests and the simulator check them.

use std::collections::BTreeSet;

use triune_transport::GroupId;

use super::transfer::Stage;
use super::{Owner, Task};

impl Owner {
    pub(crate) fn check_invariants(&self, group: GroupId, epoch: u64) {
        assert_eq!((self.group, self.epoch), (group, epoch), "an owner has outlived its term");
        self.keyspace.check_invariants();
        self.key_locks.check_invariants();
        self.waiters.check_invariants();
        self.scripts.check_invariants();
        self.coherence.directory.check_invariants();

        assert!(self.blocked.keys().copied().eq(self.waiters.all()), "the blocked jobs differ from the wait queues");
        let mut callers: BTreeSet<_> = self.blocked.keys().copied().collect();
        for (_, task) in self.queue.iter().chain(&self.deferred) {
            if let Task::Job(node, job) = task {
                assert!(callers.insert((*node, job.call)), "a job waits twice, and could run twice");
            }
        }
        // A script can touch any key, so no transaction may have a lock while a round has the keyspace.
        assert!(self.scripts.lent.is_none() || self.key_locks.is_empty(), "a round has locked keys");
        if !self.begun || self.transfer.stage == Stage::Starting {
            // An owner that has not started has run no command. It can have key locks, though: it restores those of the
            // transactions that were prepared under an earlier owner.
            let is_unused = self.blocked.is_empty() && self.scripts.lent.is_none();
            assert!(is_unused, "an owner has served before its start");
        }
    }
}
