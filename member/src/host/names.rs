//! The member name of each disk ID, for logs. The protocols and the transport know only the IDs.
//!
//! Disk IDs are random, so one table serves all members of a process. It keeps the names of removed members.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use triune_transport::NodeId;

use crate::system::MemberRecord;

/// Returns the name of the member with this disk ID, if a member of this process knows it.
///
/// While a disk is replaced, the new one is `NAME(new)`. Afterwards the former one is `NAME(old)`.
pub fn member_name(disk: NodeId) -> Option<String> {
    NAMES.read().get(&disk).cloned()
}

/// Records the name of a disk. A member that has not started has no disk, and perhaps no name.
pub(super) fn learn(disk: NodeId, name: &str, suffix: &str) {
    if disk.0 != 0 && !name.is_empty() {
        NAMES.write().insert(disk, format!("{}{suffix}", name.escape_debug()));
    }
}

/// Records the names of the current, incoming and former disks in a member table.
pub(super) fn learn_all(members: &[MemberRecord]) {
    for member in members {
        for disk in &member.former_disks {
            learn(NodeId(*disk), &member.name, "(old)");
        }
        learn(NodeId(member.joining_disk), &member.name, "(new)");
        learn(member.node(), &member.name, "");
    }
}

static NAMES: RwLock<BTreeMap<NodeId, String>> = RwLock::new(BTreeMap::new());
