//! Gives each disk ID the name of its member, for logs and errors. The protocols and the transport know only the IDs.
//!
//! While a disk is replaced, the new one is `NAME(new)`. Afterwards the former one is `NAME(old)`.

use triune_transport::NodeId;

use crate::system::MemberRecord;

/// Records the name of a disk. A member that has not started has no disk, and perhaps no name.
pub(super) fn learn(disk: NodeId, name: &str, suffix: &str) {
    if disk.0 != 0 && !name.is_empty() {
        disk.set_name(&format!("{}{suffix}", name.escape_debug()));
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
