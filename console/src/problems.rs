//! Turns a member's status into problems, each with what to do about it. The console and `triune status` show them.
//!
//! A problem's text is its identity: equal texts of several members are merged, and a text that appears or disappears
//! becomes an event. So changing numbers belong in the advice.

use triune_cache::internal::store::limits::MARK_BYTES;
use triune_member::api::{AlarmKind, Condition, DiskLevel, Health, MemoryLevel, Status};
use triune_member::limits::memory;
use triune_member::limits::{Level, Usage};
use triune_member::recovery::ArchiveStatus;
use triune_member::recovery::archive::ClusterRole;
use triune_txn::source;

use crate::archive::{Archive, StandbyMember};
use crate::groups::{Group, Groups};
use crate::report::Problem;
use crate::text::{count, duration, size};

/// Lists the problems of the member `name`. `status` is `None` if the member does not respond, and `groups` in a
/// cluster without data groups.
pub(crate) fn of_member(name: &str, status: Option<&Status>, groups: Option<&Groups>, usage: &Usage) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |text: &str, advice: &str| problems.push(problem(name, text, advice));
    let Some(status) = status else {
        add("The member is not ready", "It is bootstrapping or joining a cluster, or is overloaded. Check its log.");
        return problems;
    };
    if status.groups_repairing > 0 {
        add(
            "A state file was corrupt or missing",
            "The member votes, but serves only after a snapshot from a leader. If there is no leader, start the other \
             members. Check the member's disk.",
        );
    }
    if !status.has_leader {
        add("There is no leader", "Writes fail until a majority of the voters are running and can reach each other.");
    } else if let Some(groups) = groups {
        of_placement(groups, &mut add);
    } else if status.groups_leaderless > 0 {
        add("A group has no leader", "Its partitions and slots are unavailable. For details, run: triune group list");
    }

    let mut alarms: Vec<_> = status.alarms.iter().map(|(_, kind)| *kind).collect();
    alarms.sort();
    alarms.dedup();
    let is_near_quota = Level { used: status.db_bytes_in_use, max: status.quota_bytes }.reaches_percent(80);
    for alarm in &alarms {
        match alarm {
            // Quotas differ if the members' budgets do. This one is not the cause, or no longer.
            AlarmKind::Quota if !is_near_quota => add(
                "Alarm NOSPACE: a member has exceeded its quota",
                "Puts fail, although this member is below its quota. The smallest quota applies, and by default it is an eighth \
                 of --memory-budget. When every member is below its quota, run: etcdctl alarm disarm",
            ),
            AlarmKind::Quota => add(
                &format!("Alarm NOSPACE: the key-value store has reached its quota of {}", size(status.quota_bytes)),
                "Puts fail. Delete and compact keys, or raise --etcd-quota. Then run: etcdctl alarm disarm",
            ),
            AlarmKind::NoSpace => add(
                "Alarm NOSPACE: raised through the etcd API",
                "All three stores reject new data until you run: etcdctl alarm disarm",
            ),
            AlarmKind::Corrupt => add(
                "Alarm CORRUPT: a member's state is reported as corrupt",
                "Reads and writes fail. Replace the member that etcdctl lists with the alarm, then disarm the alarm.",
            ),
        }
    }

    // `own` is the level of this member's disk. At `Low` and `Tight` the log still has space. At `Full` it uses its
    // reserve, and at `Stuck` it cannot be written.
    match status.pressure.own {
        DiskLevel::Ample => {}
        DiskLevel::Low | DiskLevel::Tight => add("The disk is nearly full", "Delete data, or enlarge the disk."),
        DiskLevel::Full | DiskLevel::Stuck => add("The disk is full", "The member falls behind until you free space."),
    }
    // `quorum` is the level that a quorum of the voters reaches. It decides which writes the cluster rejects.
    match status.pressure.quorum {
        DiskLevel::Ample => {}
        DiskLevel::Low | DiskLevel::Tight => {
            add(
                "Too many disks are nearly full",
                "Produce requests are rejected. Delete a topic, or enlarge the disks.",
            );
        }
        DiskLevel::Full | DiskLevel::Stuck => {
            add("Too many disks are full", "All stores reject new data. Delete data, or enlarge the disks.");
        }
    }
    if status.pressure.own_memory == MemoryLevel::Stuck {
        add(
            "The memory budget is exhausted",
            "The member falls behind. Restart it with more memory (--memory-budget).",
        );
    } else if status.pressure.is_short_of_memory() {
        add(
            "The memory budget is nearly exhausted",
            "Delete data and compact the key-value history, or give this member more memory (--memory-budget).",
        );
    }
    if status.pressure.lacks_memory {
        add(
            "A member is low on memory",
            "Group 0 rejects new data in all stores, because that member leads it or is needed for its quorum.",
        );
    }
    // A full disk also stops the log, and is listed above.
    if status.pressure.own < DiskLevel::Full {
        of_health(status.health, &mut add);
    }
    if status.clock_skew_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX {
        add("Clock skew detected", "Check the machine's time synchronization.");
    }

    // A quota that has raised its alarm is already listed above, and so is a shortage of memory.
    let is_listed = |limit: &str| match limit {
        QUOTA => alarms.contains(&AlarmKind::Quota),
        memory::SETTING => status.pressure.is_short_of_memory(),
        _ => false,
    };
    for (limit, level) in usage.iter().filter(|(limit, level)| level.reaches_percent(80) && !is_listed(limit)) {
        if limit == MARK_BYTES.name && level.reaches_percent(100) {
            add(
                "The cache may keep stale values: too many keys were invalidated",
                "The oldest of them are not protected from slow readers. Change fewer rows at a time, or raise \
                 cache.invalidation_bytes_max with --limit-override.",
            );
            continue;
        }
        let is_size = matches!(limit, QUOTA | memory::SETTING | "cache.maxmemory") || limit.contains("bytes");
        let [used, max] = [level.used, level.max].map(|it| if is_size { size(it) } else { count(it) });
        let advice = format!("{used} of {max} are in use. Reduce usage, or raise the limit.");
        let state = if level.reaches_percent(100) { "reached" } else { "nearly reached" };
        add(&format!("The limit {limit} is {state}"), &advice);
    }
    problems
}

fn of_health(Health { condition, delay_ms, log_wait_ms }: Health, add: &mut impl FnMut(&str, &str)) {
    // This needs no comparison, so it is also reported if all disks hang.
    if log_wait_ms >= LOG_WAIT_MS_MAX {
        let advice = format!("A write has waited {}. Check the disk and its file system.", duration(log_wait_ms));
        add("The disk is stalled", &advice);
    } else if condition >= Condition::Slow {
        let advice = "It transfers leadership to other members. Check its disk, CPU and network.";
        add("A member is much slower than the others", &format!("{advice} Average wait: {}.", duration(delay_ms)));
    }
}

fn of_placement(groups: &Groups, add: &mut impl FnMut(&str, &str)) {
    let list = |which: fn(&Group) -> bool| {
        let numbers = groups.groups.iter().filter(|group| which(group)).map(|group| group.group.to_string());
        numbers.reduce(|list, number| format!("{list}, {number}"))
    };
    if let Some(list) = list(|group| group.leader.is_none()) {
        add("A group has no leader", &format!("Its partitions are unavailable until it has a quorum. Groups: {list}."));
    }
    if let Some(list) = list(|group| group.has_lost_disk) {
        let advice = "Do not restart its other voters until the new replica has caught up.";
        add("A group has lost a disk", &format!("{advice} Groups: {list}."));
    }
    // `blocked_reason` reads like "group 2001 is waiting for a leader".
    if let Some(blocked_reason) = groups.blocked_reason() {
        add(
            "A replica move is blocked",
            &format!("The move of {blocked_reason}. Start the stopped members, or add space."),
        );
    }
}

/// Lists the problems of a source, as the member `name` reports them.
pub(crate) fn of_source(name: &str, report: &source::Report) -> Vec<Problem> {
    let source = &report.name;
    let mut problems = Vec::new();
    let mut add = |text: &str, advice: &str| {
        problems.push(problem(name, &format!("The source {source} {text}"), advice));
    };
    match report.state() {
        ("waiting", Some(reason)) => add("is waiting", &format!("It retries automatically. Reason: {reason}")),
        ("stopped", Some(reason)) => {
            let advice =
                format!("Check `triune source list`. Unless this is a drill, run `triune source resume {source}`.");
            add("is stopped", &format!("{advice} Reason: {reason}"));
        }
        // A restart without the flag looks the same, and the database's transactions then have no effect.
        ("removed", _) => {
            let advice =
                format!("Start the members with --source {source}=URL, or run `triune source forget {source}`.");
            add("is no longer configured", &advice);
        }
        _ => {}
    }

    let Some(backlog) = &report.backlog else { return problems };
    if backlog.oldest_ms > SOURCE_DELAY_MS_MAX {
        let stats =
            format!("Backlog: {}. The oldest has waited {}.", count(backlog.transactions), duration(backlog.oldest_ms));
        add("is lagging", &format!("Its transactions have not been applied yet. {stats} Check the leader's log."));
    }
    if backlog.rejected > 0 {
        let advice = format!(
            "The reasons are on the console's page Sources, and in triune.rejected. Correct the cause, then run \
             `triune source retry {source}`."
        );
        add("has rejected transactions", &format!("{advice} Rejected: {}.", count(backlog.rejected)));
    }
    if let Some(reason) = &backlog.tracking_failure {
        add(
            "has a problem with a tracked table",
            &format!("See the view triune.tracked in that database. Reason: {reason}"),
        );
    }
    problems
}

fn of_archive_role(name: &str, role: ClusterRole) -> Option<Problem> {
    if role.is_current() {
        let text = format!("The replaced cluster-{:x} is still running", role.running_former?);
        let advice =
            "Clients that reach it read and write other data. Stop its members. This clears three minutes later.";
        return Some(problem(name, &text, advice));
    }
    let current = role.current.map_or("no cluster".into(), |id| format!("cluster-{id:x}"));
    let command = format!("`triune archive make-current URL cluster-{:x}` with the URL of --archive", role.own);
    if role.is_former {
        let advice = format!("Stop its members, and send the clients there. To undo the replacement, run {command}.");
        return Some(problem(name, &format!("This cluster was replaced by {current}"), &advice));
    }
    let advice = format!("Restores and standbys use {current}. If this is production and not a drill, run {command}.");
    Some(problem(name, "This is not the current cluster of its archive", &advice))
}

pub(crate) fn of_archive(name: &str, status: &ArchiveStatus) -> Vec<Problem> {
    let archive = Archive::new(status);
    let mut problems = Vec::from_iter(status.role.and_then(|role| of_archive_role(name, role)));
    if status.has_other_recipients {
        let advice = "The member that started last has set the cluster's keys. Give all members the same value.";
        problems.push(problem(name, "--archive-recipient differs from the cluster's keys", advice));
    }
    if archive.age_ms > ARCHIVE_AGE_MS_MAX {
        let cause = archive.error.as_deref().unwrap_or("a base snapshot is incomplete, or the leader has no --archive");
        problems.push(problem(name, "The archive is behind", &format!("A restore would lose recent writes: {cause}.")));
    }
    problems.extend(archive.standbys.iter().filter_map(|member| of_standby(name, member)));
    problems
}

fn of_standby(name: &str, member: &StandbyMember) -> Option<Problem> {
    let (state, cause) = match (&member.error, member.lag_ms) {
        (Some(error), _) => ("could not take over", format!("It reports: {error}.")),
        (None, Some(lag_ms)) if lag_ms > STANDBY_LAG_MS_MAX => {
            ("is more than a minute behind", "A promotion would take longer. Check its log.".into())
        }
        (None, _) => return None,
    };
    let text = format!("{} of standby {} {state}", member.name, member.standby);
    let advice = format!("{cause} If it was decommissioned, delete its object under standbys/ in the archive.");
    Some(problem(name, &text, &advice))
}

pub(crate) fn unreachable(name: &str, peer: &str) -> Problem {
    problem(name, &format!("{peer} is unreachable"), "Check its process and the network, or replace the member.")
}

pub(crate) fn lost_zone(name: &str, zone: &str) -> Problem {
    let advice = "Its voters are not replaced if that would give another zone the majority. Start or add a member there, or in a new zone.";
    problem(name, &format!("No member of zone {zone} is running"), advice)
}

pub(crate) fn slow(name: &str, peer: &str) -> Problem {
    problem(name, &format!("{peer} is responding slowly"), "Check its CPU, memory and network.")
}

/// Converts an entry of `MemberClient::recent_failures`, which defines the two-minute window.
pub(crate) fn failure(name: &str, what: &str) -> Problem {
    problem(name, what, "This happened in the last two minutes. See the member's log for details.")
}

fn problem(name: &str, text: &str, advice: &str) -> Problem {
    Problem { text: text.into(), advice: advice.into(), members: vec![name.into()] }
}

/// An election or a restart delays the archive by less.
pub(crate) const ARCHIVE_AGE_MS_MAX: u64 = 15_000;
const STANDBY_LAG_MS_MAX: u64 = 60_000;
/// The largest harmless difference from the majority's clock. Above it, the member logs a warning too.
const CLOCK_SKEW_MS_MAX: u64 = 1_000;
/// A disk is stalled if a log write has waited this long.
const LOG_WAIT_MS_MAX: u64 = 2_000;
/// A source is lagging if its oldest transaction has waited longer.
pub(crate) const SOURCE_DELAY_MS_MAX: u64 = 60_000;
/// The name of the key-value store's quota among the limits.
pub(crate) const QUOTA: &str = "etcd.quota";

#[cfg(test)]
mod tests {
    use triune_txn::source::{Backlog, Cursor, CursorState, Report};

    use super::*;

    fn running(backlog: Backlog) -> Report {
        let cursor = Some(Cursor::default());
        Report { name: "shop".into(), is_configured: true, cursor, backlog: Some(backlog), ..Report::default() }
    }

    fn texts(status: &Status, usage: &Usage) -> Vec<String> {
        of_member("m1", Some(status), None, usage).into_iter().map(|problem| problem.text).collect()
    }

    #[test]
    fn a_limit_that_is_used_up_is_not_called_near() {
        let mut usage = Usage::default();
        usage.record("a", 99, 100);
        usage.record("b", 120, 100);
        let status = Status { has_leader: true, ..Status::default() };
        assert_eq!(texts(&status, &usage), ["The limit a is nearly reached", "The limit b is reached"]);
    }

    #[test]
    fn an_overflow_of_invalidated_keys_names_its_consequence() {
        let mut usage = Usage::default();
        usage.record(MARK_BYTES.name, 100, 100);
        let status = Status { has_leader: true, ..Status::default() };
        assert_eq!(texts(&status, &usage), ["The cache may keep stale values: too many keys were invalidated"]);
    }

    #[test]
    fn only_a_member_with_a_small_quota_says_that_it_has_reached_it() {
        let alarms = vec![(3, AlarmKind::Quota)];
        let alarmed = Status { has_leader: true, alarms, db_bytes_in_use: 4 << 20, ..Status::default() };
        let with_quota = |quota_bytes| texts(&Status { quota_bytes, ..alarmed.clone() }, &Usage::default());
        assert_eq!(with_quota(4 << 20), ["Alarm NOSPACE: the key-value store has reached its quota of 4 MiB"]);
        assert_eq!(with_quota(2 << 30), ["Alarm NOSPACE: a member has exceeded its quota"]);
    }

    #[test]
    fn a_source_that_keeps_up_or_starts_has_no_problem() {
        let busy = running(Backlog { transactions: 9_000, oldest_ms: SOURCE_DELAY_MS_MAX, ..Backlog::default() });
        let starting = Report { cursor: None, backlog: None, ..busy.clone() };
        for report in [busy, starting] {
            assert!(of_source("m1", &report).is_empty(), "{report:?}");
        }
    }

    #[test]
    fn each_problem_of_a_source_has_a_fixed_text_and_its_details_in_the_advice() {
        let idle = || running(Backlog::default());
        let stopped = Some(Cursor { state: CursorState::Stopped { reason: "batch 7".into() }, ..Cursor::default() });
        let tracking_failure = Some("orders has no key".into());
        for (report, text, detail) in [
            (Report { failure: Some("port 5432".into()), backlog: None, ..idle() }, "is waiting", "port 5432"),
            (Report { is_configured: false, backlog: None, ..idle() }, "is no longer configured", "--source shop=URL"),
            (
                Report { cursor: stopped, ..idle() },
                "is stopped",
                "drill, run `triune source resume shop`. Reason: batch 7",
            ),
            (running(Backlog { oldest_ms: 61_000, ..Backlog::default() }), "is lagging", "61.0 s"),
            (
                running(Backlog { rejected: 3, ..Backlog::default() }),
                "has rejected transactions",
                "retry shop`. Rejected: 3",
            ),
            (
                running(Backlog { tracking_failure, ..Backlog::default() }),
                "has a problem with a tracked table",
                "orders has no key",
            ),
        ] {
            let [problem] = &of_source("m1", &report)[..] else { panic!("not exactly one problem: {report:?}") };
            assert_eq!(problem.text, format!("The source shop {text}"));
            assert!(problem.advice.contains(detail), "{}", problem.advice);
        }
    }

    #[test]
    fn one_problem_of_a_source_does_not_hide_another() {
        let backlog = Backlog { oldest_ms: 61_000, rejected: 1, ..Backlog::default() };
        let report = Report { failure: Some("no room".into()), ..running(backlog) };
        assert_eq!(of_source("m1", &report).len(), 3);
    }
}
