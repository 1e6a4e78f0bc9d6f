//! Turns a member's status into problems, each with what to do about it. The console and `triune status` show them.
//!
//! A problem's text is its identity: equal texts of several members are merged, and a text that appears or disappears
//! becomes an event. So changing figures belong in the advice.
//!
//! A *group* is one replicated log. A *data group* holds only partitions, and a *move* gives it other voters.

use triune_member::api::{AlarmKind, DiskLevel, Status};
use triune_member::limits::Usage;

use crate::groups::{Group, Groups};
use crate::report::Problem;
use crate::text::{count, size};

/// Lists the problems of the member `name`. `status` is `None` if the member does not answer, and `groups` in
/// a cluster without data groups.
pub(crate) fn of_member(name: &str, status: Option<&Status>, groups: Option<&Groups>, usage: &Usage) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |text: &str, advice: &str| problems.push(problem(name, text, advice));
    let Some(status) = status else {
        add("The member does not serve", "It is forming or joining a cluster, or is overloaded. Its log says which.");
        return problems;
    };
    if !status.has_leader {
        add("There is no leader", "Writes fail until a majority of the voters run and reach each other.");
    } else if let Some(groups) = groups {
        of_placement(groups, &mut add);
    } else if status.groups_leaderless > 0 {
        add("A group has no leader", "Its partitions and slots wait. To see which, run: triune group list");
    }

    let mut alarms: Vec<_> = status.alarms.iter().map(|(_, kind)| *kind).collect();
    alarms.sort();
    alarms.dedup();
    for alarm in &alarms {
        match alarm {
            AlarmKind::Quota => add(
                &format!("Alarm NOSPACE: the key-value store has reached its quota of {}", size(status.quota_bytes)),
                "Puts fail. Delete and compact keys, or raise --etcd-quota-bytes. Then run: etcdctl alarm disarm",
            ),
            AlarmKind::NoSpace => add(
                "Alarm NOSPACE: it was raised through etcd's API",
                "All three stores refuse new data until you run: etcdctl alarm disarm",
            ),
            AlarmKind::Corrupt => add(
                "Alarm CORRUPT: a member's state is reported as damaged",
                "Reads and writes fail. Replace the member that etcdctl lists with the alarm, then disarm the alarm.",
            ),
        }
    }

    // `own` is the level of this member's disk. At `Low` and `Tight` the log still has room. At `Full` it uses its
    // reserve, and at `Stuck` it cannot be written.
    match status.room.own {
        DiskLevel::Ample => {}
        DiskLevel::Low | DiskLevel::Tight => add("The disk is nearly full", "Delete data, or enlarge the disk."),
        DiskLevel::Full | DiskLevel::Stuck => add("The disk is full", "The member drops behind until you free space."),
    }
    // `quorum` is the level that a quorum of the voters reaches. It decides which writes the cluster refuses.
    match status.room.quorum {
        DiskLevel::Ample => {}
        DiskLevel::Low | DiskLevel::Tight => {
            add("Too many disks are nearly full", "Producers are refused. Delete a topic, or enlarge the disks.");
        }
        DiskLevel::Full | DiskLevel::Stuck => {
            add("Too many disks are full", "All stores refuse new data. Delete data, or enlarge the disks.");
        }
    }
    if status.clock_skew_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX {
        add("The clock differs from the majority's", "Check the machine's time synchronization.");
    }

    // A quota that has raised its alarm is already listed above.
    let has_alarm = |limit: &str| limit == QUOTA && alarms.contains(&AlarmKind::Quota);
    for (limit, level) in usage.iter().filter(|(limit, level)| level.reaches_percent(80) && !has_alarm(limit)) {
        // The name of every limit on a size contains `bytes`. The others are counts.
        let [used, max] = [level.used, level.max].map(|it| if limit.contains("bytes") { size(it) } else { count(it) });
        let advice = format!("{used} of {max} are in use. Reduce the use, or raise the setting.");
        add(&format!("The limit {limit} is near"), &advice);
    }
    problems
}

fn of_placement(groups: &Groups, add: &mut impl FnMut(&str, &str)) {
    let list = |which: fn(&Group) -> bool| {
        let numbers = groups.groups.iter().filter(|group| which(group)).map(|group| group.group.to_string());
        numbers.reduce(|list, number| format!("{list}, {number}"))
    };
    if let Some(list) = list(|group| group.leader.is_none()) {
        add("A group has no leader", &format!("Its partitions wait until most of its voters run. Groups: {list}."));
    }
    if let Some(list) = list(|group| group.has_lost_disk) {
        let advice = "Restart no other voter of it until its new replica is complete.";
        add("A group has lost a disk", &format!("{advice} Groups: {list}."));
    }
    // `obstacle` reads like "group 2001 waits for a leader".
    if let Some(obstacle) = groups.obstacle() {
        add("A move cannot go on", &format!("The move of {obstacle}. Start the stopped members, or add space."));
    }
}

pub(crate) fn unreachable(name: &str, peer: &str) -> Problem {
    problem(name, &format!("{peer} is unreachable"), "Check its process and the network, or replace the member.")
}

pub(crate) fn slow(name: &str, peer: &str) -> Problem {
    problem(name, &format!("{peer} answers slowly"), "Check its CPU, its memory and the network.")
}

/// Makes a problem of an entry of `Bridge::recent_failures`, which sets the two minutes.
pub(crate) fn failure(name: &str, what: &str) -> Problem {
    problem(name, what, "This happened in the last two minutes. The member's log has the cause, and says what to do.")
}

fn problem(name: &str, text: &str, advice: &str) -> Problem {
    Problem { text: text.into(), advice: advice.into(), members: vec![name.into()] }
}

/// The largest harmless difference from the majority's clock. Above it, the member logs a warning too.
const CLOCK_SKEW_MS_MAX: u64 = 1_000;
/// The name of the key-value store's quota among the limits.
pub(crate) const QUOTA: &str = "etcd.quota_bytes";
