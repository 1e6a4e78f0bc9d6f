//! Turns a member's status into problems, each with what to do about it. The console and `triune status` show them.
//!
//! A problem's text is its identity: equal texts of several members are merged, and a text that appears or disappears
//! becomes an event. So changing numbers belong in the advice. Each problem belongs to an [`Alert`], and says whether it
//! makes a [`Restart`] unsafe.

use triune_cache::internal::service::Survey;
use triune_listener::tls::Validity;
use triune_member::api::{AlarmKind, Condition, DiskLevel, Health, MemoryLevel, Status};
use triune_member::limits::memory;
use triune_member::limits::{Level, Usage};
use triune_member::recovery::archive::ClusterRole;
use triune_member::recovery::{ARCHIVE_GAP, ARCHIVE_MISSING, ArchiveStatus};
use triune_mq::internal::{BUCKET_FAILS, OBJECT_LOST};
use triune_txn::source;

use crate::alerts::Alert;
use crate::archive::{Archive, StandbyMember};
use crate::fault_tolerance::FaultTolerance;
use crate::groups::{Group, Groups};
use crate::report::{Problem, Restart};
use crate::settings::UnusableFile;
use crate::text::{count, duration, size, utc};
use crate::trends::Trends;

/// Collects the problems that one member reports.
struct Problems<'a> {
    name: &'a str,
    list: Vec<Problem>,
}

impl<'a> Problems<'a> {
    const fn of(name: &'a str) -> Self {
        Self { name, list: Vec::new() }
    }

    /// Adds a problem that does not affect restarts.
    fn warning(&mut self, alert: Alert, text: &str, advice: &str) {
        self.list.push(warning(self.name, alert, text, advice));
    }

    /// Adds a problem that keeps this member from counting towards a quorum.
    fn member_out(&mut self, alert: Alert, text: &str, advice: &str) {
        self.list.push(Problem { restart: Restart::IfTolerated, ..warning(self.name, alert, text, advice) });
    }

    /// Adds a problem that makes a restart unsafe, however many members run.
    fn no_restart(&mut self, alert: Alert, text: &str, advice: &str) {
        self.list.push(no_restart(self.name, alert, text, advice));
    }
}

/// What a member knows about itself, apart from its [`Status`].
pub(crate) struct Local<'a> {
    pub(crate) now_ms: u64,
    pub(crate) trends: &'a Trends,
    pub(crate) purge_overdue_s: u64,
    pub(crate) corrupt_chunks: u64,
    pub(crate) lacks_issuer_keys: bool,
    /// The certificates in use, each with its setting in the section `tls`.
    pub(crate) certificates: Vec<(&'static str, Validity)>,
}

/// What a start of the member would find in its files now.
#[derive(Clone, Debug, Default)]
pub(crate) struct StartCheck {
    pub(crate) certificate_error: Option<String>,
    pub(crate) unusable: Vec<UnusableFile>,
}

/// Lists the problems of the member `name`. `status` is `None` if the member does not respond, and `groups` in a
/// cluster without data groups.
pub(crate) fn of_member(name: &str, status: Option<&Status>, groups: Option<&Groups>, usage: &Usage) -> Vec<Problem> {
    let mut problems = Problems::of(name);
    let Some(status) = status else {
        problems.member_out(
            Alert::MemberBehind,
            "The member is not ready",
            "It is bootstrapping or joining a cluster, or is overloaded. Check its log.",
        );
        return problems.list;
    };
    if status.groups_repairing > 0 {
        problems.member_out(
            Alert::StateRepairing,
            "A state file was corrupt or missing",
            "The member votes, but serves only after a snapshot from a leader. If there is no leader, start the other \
             members. Check the member's disk.",
        );
    }
    if status.digests.groups_diverged > 0 {
        problems.member_out(
            Alert::StateDiverged,
            "The state differs from that of a majority",
            "The member does not serve that group until it has repaired itself. If this lasts, its log says why the \
             repair waits.",
        );
    }
    if status.digests.groups_disputed > 0 {
        problems.no_restart(
            Alert::StateDisputed,
            "Replicas have different states, and no majority agrees",
            "Nothing is repaired, and clients may get different results. Start any stopped members. Otherwise recover \
             the cluster from the member with the right data, or from a backup.",
        );
    }
    if !status.has_leader {
        problems.no_restart(
            Alert::NoLeader,
            "There is no leader",
            "Writes fail until a majority of the voters are running and can reach each other.",
        );
    } else if let Some(groups) = groups {
        of_placement(groups, &mut problems);
    } else if status.groups_leaderless > 0 {
        problems.no_restart(
            Alert::DataGroupNoLeader,
            "A group has no leader",
            "Its partitions and slots are unavailable. For details, run: triune group list",
        );
    }

    let mut alarms: Vec<_> = status.alarms.iter().map(|(_, kind)| *kind).collect();
    alarms.sort();
    alarms.dedup();
    let is_near_quota = usage.iter().any(|(limit, level)| limit == QUOTA && level.reaches_percent(80));
    for alarm in &alarms {
        match alarm {
            // Quotas differ if the members' budgets do. This one is not the cause, or no longer.
            AlarmKind::Quota if !is_near_quota => problems.warning(Alert::Alarm, "Alarm NOSPACE: a member has exceeded its quota",
                "Puts fail, although this member is below its quota. The smallest quota applies, and by default it is an eighth \
                 of --memory-budget. Delete keys, or raise it. If auto-compaction is off, then run: etcdctl alarm disarm",
            ),
            AlarmKind::Quota => problems.warning(Alert::Alarm, &format!("Alarm NOSPACE: the key-value store has reached its quota of {}", size(status.quota_bytes)),
                "Puts fail. Delete keys, or raise --etcd-quota. If auto-compaction is off, also compact and run: etcdctl alarm disarm",
            ),
            AlarmKind::NoSpace => problems.warning(Alert::Alarm, "Alarm NOSPACE: raised through the etcd API",
                "All three stores reject new data until you run: etcdctl alarm disarm",
            ),
            AlarmKind::Corrupt => problems.warning(Alert::Alarm, "Alarm CORRUPT: a member's state is reported as corrupt",
                "Reads and writes fail. Replace the member that etcdctl lists with the alarm, then disarm the alarm.",
            ),
        }
    }

    // `own` is the level of this member's disk. At `Low` and `Tight` the log still has space. At `Full` it uses its
    // reserve, and at `Stuck` it cannot be written.
    match status.pressure.own {
        DiskLevel::Ample => {}
        DiskLevel::Low | DiskLevel::Tight => {
            problems.warning(Alert::DiskLow, "The disk is nearly full", "Delete data, or enlarge the disk.")
        }
        DiskLevel::Full | DiskLevel::Stuck => {
            problems.member_out(Alert::DiskLow, "The disk is full", "The member falls behind until you free space.")
        }
    }
    // `quorum` is the level that a quorum of the voters reaches. It decides which writes the cluster rejects.
    match status.pressure.quorum {
        DiskLevel::Ample => {}
        DiskLevel::Low | DiskLevel::Tight => {
            problems.warning(
                Alert::DisksFull,
                "Too many disks are nearly full",
                "Produce requests are rejected. Delete a topic, or enlarge the disks.",
            );
        }
        DiskLevel::Full | DiskLevel::Stuck => {
            problems.warning(
                Alert::DisksFull,
                "Too many disks are full",
                "All stores reject new data. Delete data, or enlarge the disks.",
            );
        }
    }
    if status.pressure.own_memory == MemoryLevel::Stuck {
        problems.member_out(
            Alert::MemoryPressure,
            "The memory budget is exhausted",
            "The member falls behind. Restart it with more memory (--memory-budget).",
        );
    } else if status.pressure.is_short_of_memory() {
        problems.warning(
            Alert::MemoryPressure,
            "The memory budget is nearly exhausted",
            "Delete data and compact the key-value history, or give this member more memory (--memory-budget).",
        );
    }
    if status.pressure.lacks_memory {
        problems.warning(
            Alert::MemoryPressure,
            "A member is low on memory",
            "Group 0 rejects new data in all stores, because that member leads it or is needed for its quorum.",
        );
    }
    // A full disk also stops the log, and is listed above.
    if status.pressure.own < DiskLevel::Full {
        of_health(status.health, &mut problems);
    }
    if status.clock_skew_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX {
        problems.warning(Alert::ClockSkew, "Clock skew detected", "Check the machine's time synchronization.");
    }

    // A quota that has raised its alarm is already listed above, and so is a shortage of memory.
    let is_listed = |limit: &str| match limit {
        QUOTA => alarms.contains(&AlarmKind::Quota),
        memory::SETTING => status.pressure.is_short_of_memory(),
        _ => false,
    };
    let is_near = |limit, level: Level| level.reaches_percent(80) && !EVICTING_LIMITS.contains(&limit);
    for (limit, level) in usage.iter().filter(|(limit, level)| is_near(*limit, *level) && !is_listed(limit)) {
        let is_size = matches!(limit, QUOTA | memory::SETTING | "cache.maxmemory") || limit.contains("bytes");
        let [used, max] = [level.used, level.max].map(|it| if is_size { size(it) } else { count(it) });
        let advice = format!("{used} of {max} are in use. Reduce usage, or raise the limit.");
        let state = if level.reaches_percent(100) { "reached" } else { "nearly reached" };
        problems.warning(Alert::LimitNear, &format!("The limit {limit} is {state}"), &advice);
    }
    problems.list
}

/// Lists the problems that the member `name` finds outside its status.
pub(crate) fn of_local(name: &str, local: &Local<'_>) -> Vec<Problem> {
    let mut problems = Problems::of(name);
    let leader_changes = local.trends.leader_changes();
    if leader_changes > LEADER_CHANGES_MAX {
        let advice = "Look for a member that keeps restarting, lacks CPU or has a slow disk.";
        let advice = format!("{advice} Changes in 30 minutes: {leader_changes}.");
        problems.warning(Alert::FrequentElections, "The leader changes often", &advice);
    }
    if local.trends.is_disk_slow() {
        let advice = "The 99th percentile of the log syncs exceeds 0.5 s. Find what else uses the disk.";
        problems.warning(Alert::DiskSlow, "The disk is slow", advice);
    }
    if local.trends.is_disk_filling() {
        let advice = "At the current rate, it runs out of space within 12 hours. Delete data, or enlarge the disk.";
        problems.warning(Alert::DiskFilling, "The disk is filling up", advice);
    }
    if local.purge_overdue_s > PURGE_OVERDUE_S_MAX {
        let advice = "It is still on the disk. The member's log has the reason after \"cannot purge\".";
        problems.warning(Alert::PurgeOverdue, "Deleted data cannot be purged", advice);
    }
    if local.corrupt_chunks > 0 {
        let advice = "Consumers stall until another member has sent intact copies. Start any stopped members.";
        let advice = format!("{advice} Chunks: {}.", count(local.corrupt_chunks));
        problems.warning(Alert::RecordsCorrupt, "Records are corrupt", &advice);
    }
    if local.lacks_issuer_keys {
        let advice = "Do not restart the member, because it would then reject all tokens. Its log has the reason.";
        problems.no_restart(Alert::IssuerKeysUnavailable, "The issuer's keys cannot be loaded", advice);
    }
    for (setting, validity) in &local.certificates {
        of_certificate(setting, *validity, local.now_ms / 1_000, &mut problems);
    }
    problems.list
}

fn of_certificate(setting: &str, validity: Validity, now_s: u64, problems: &mut Problems<'_>) {
    let subject = format!("The certificate in --tls-{}", setting.replace('_', "-"));
    let end = utc(i128::from(validity.not_after_s) * 1_000);
    // A short-lived certificate is no problem while it is renewed in time.
    let notice_s = CERTIFICATE_NOTICE_S.min(validity.not_after_s.saturating_sub(validity.not_before_s) / 5);
    if now_s > validity.not_after_s {
        let advice = format!("New connections fail. Renew it, and do not restart the member before. End: {end} UTC.");
        problems.no_restart(Alert::CertificateExpiring, &format!("{subject} has expired"), &advice);
    } else if validity.not_after_s - now_s < notice_s {
        let advice = format!("Replace the file before {end} UTC. That needs no restart.");
        problems.warning(Alert::CertificateExpiring, &format!("{subject} expires soon"), &advice);
    }
}

/// Lists the reasons why the member `name` would not start again. `check` is `None` if reading the files hangs.
pub(crate) fn of_start(name: &str, check: Option<&StartCheck>) -> Vec<Problem> {
    let mut problems = Problems::of(name);
    let Some(check) = check else {
        let advice = "Do not restart the member. Check the file system of its certificates and configuration.";
        problems.no_restart(Alert::FileUnreadable, "Reading the files for a start hangs", advice);
        return problems.list;
    };
    if let Some(error) = &check.certificate_error {
        let advice = format!("Do not restart the member until they work. Reason: {error}");
        problems.no_restart(Alert::CertificateUnusable, "The TLS files cannot be used", &advice);
    }
    for UnusableFile { flag, reason } in &check.unusable {
        let advice = format!("Do not restart the member until you have corrected the file. Reason: {reason}");
        problems.no_restart(Alert::FileUnreadable, &format!("The file of {flag} cannot be used"), &advice);
    }
    problems.list
}

fn of_health(Health { condition, delay_ms, log_wait_ms }: Health, problems: &mut Problems<'_>) {
    // This needs no comparison, so it is also reported if all disks hang.
    if log_wait_ms >= LOG_WAIT_MS_MAX {
        let advice = format!("A write has waited {}. Check the disk and its file system.", duration(log_wait_ms));
        problems.member_out(Alert::MemberSlow, "The disk is stalled", &advice);
    } else if condition >= Condition::Slow {
        let advice = "It transfers leadership to other members. Check its disk, CPU and network, and look for a long-running command.";
        problems.warning(
            Alert::MemberSlow,
            "A member is much slower than the others",
            &format!("{advice} Average wait: {}.", duration(delay_ms)),
        );
    }
}

fn of_placement(groups: &Groups, problems: &mut Problems<'_>) {
    let list = |which: fn(&Group) -> bool| {
        let numbers = groups.groups.iter().filter(|group| which(group)).map(|group| group.group.to_string());
        numbers.reduce(|list, number| format!("{list}, {number}"))
    };
    if let Some(list) = list(|group| group.leader.is_none()) {
        problems.no_restart(
            Alert::DataGroupNoLeader,
            "A group has no leader",
            &format!("Its partitions and keys are unavailable until it has a quorum. Groups: {list}."),
        );
    }
    if let Some(list) = list(|group| group.has_lost_disk) {
        let advice = "Do not restart its other voters until the new replica has caught up.";
        problems.no_restart(Alert::GroupDegraded, "A group has lost a disk", &format!("{advice} Groups: {list}."));
    }
    // `blocked_reason` reads like "group 2001 is waiting for a leader".
    if let Some(blocked_reason) = groups.blocked_reason() {
        problems.warning(
            Alert::MoveBlocked,
            "A replica move is blocked",
            &format!("The move of {blocked_reason}. Start the stopped members, or add space."),
        );
    }
}

/// Lists the problems of a source, as the member `name` reports them.
pub(crate) fn of_source(name: &str, report: &source::Report) -> Vec<Problem> {
    let source = &report.name;
    let mut problems = Vec::new();
    let mut add = |alert, text: &str, advice: &str| {
        problems.push(warning(name, alert, &format!("The source {source} {text}"), advice));
    };
    match report.state() {
        ("waiting", Some(reason)) => {
            add(Alert::SourceStalled, "is waiting", &format!("It retries automatically. Reason: {reason}"))
        }
        ("stopped", Some(reason)) => {
            let advice =
                format!("Check `triune source list`. Unless this is a drill, run `triune source resume {source}`.");
            add(Alert::SourceStalled, "is stopped", &format!("{advice} Reason: {reason}"));
        }
        // A restart without the flag looks the same, and the database's transactions then have no effect.
        ("removed", _) => {
            let advice =
                format!("Start the members with --source {source}=URL, or run `triune source forget {source}`.");
            add(Alert::SourceStalled, "is no longer configured", &advice);
        }
        _ => {}
    }

    let Some(backlog) = &report.backlog else { return problems };
    if backlog.oldest_ms > SOURCE_DELAY_MS_MAX {
        let stats =
            format!("Backlog: {}. The oldest has waited {}.", count(backlog.transactions), duration(backlog.oldest_ms));
        add(
            Alert::SourceStalled,
            "is lagging",
            &format!("Its transactions have not been applied yet. {stats} Check the leader's log."),
        );
    }
    if backlog.rejected > 0 {
        let advice = format!(
            "The reasons are on the console's page Sources, and in triune.rejected. Correct the cause, then run \
             `triune source retry {source}`."
        );
        add(
            Alert::SourceRejections,
            "has rejected transactions",
            &format!("{advice} Rejected: {}.", count(backlog.rejected)),
        );
    }
    if let Some(reason) = &backlog.durability_risk {
        add(
            Alert::SourceStalled,
            "could lose commits that are already applied",
            &format!("In that database, {reason}."),
        );
    }
    if let Some(reason) = &backlog.tracking_failure {
        add(
            Alert::TrackingFailing,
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
        return Some(warning(name, Alert::ReplacedClusterRunning, &text, advice));
    }
    let current = role.current.map_or("no cluster".into(), |id| format!("cluster-{id:x}"));
    let command = format!("`triune archive make-current URL cluster-{:x}` with the URL of --archive", role.own);
    if role.is_former {
        let advice = format!("Stop its members, and send the clients there. To undo the replacement, run {command}.");
        return Some(warning(
            name,
            Alert::ArchiveNotCurrent,
            &format!("This cluster was replaced by {current}"),
            &advice,
        ));
    }
    let advice = format!("Restores and standbys use {current}. If this is production and not a drill, run {command}.");
    Some(warning(name, Alert::ArchiveNotCurrent, "This is not the current cluster of its archive", &advice))
}

pub(crate) fn of_archive(name: &str, status: &ArchiveStatus) -> Vec<Problem> {
    let archive = Archive::new(status);
    let mut problems = Vec::from_iter(status.role.and_then(|role| of_archive_role(name, role)));
    // Equal settings do not rule this out, because the member that set the keys may have been removed since.
    if status.has_other_recipients {
        let advice = "The member that started last has set the cluster's keys. Restart one that has the right value.";
        let text = "--archive-recipient differs from the cluster's keys";
        problems.push(warning(name, Alert::SettingsDiffer, text, advice));
    }
    let is_missing = archive.error.as_ref().is_some_and(|error| error.contains(ARCHIVE_MISSING));
    if is_missing || archive.age_ms > ARCHIVE_AGE_MS_MAX {
        let cause = archive.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        let advice = format!("A restore would lose recent writes{cause}.");
        problems.push(warning(name, Alert::ArchiveBehind, "The archive is behind", &advice));
    }
    problems.extend(archive.standbys.iter().filter_map(|member| of_standby(name, member)));
    problems
}

fn of_standby(name: &str, member: &StandbyMember) -> Option<Problem> {
    let (alert, state, cause) = match (&member.error, member.lag_ms) {
        (Some(error), _) => (Alert::StandbyFailing, "could not take over", format!("It reports: {error}.")),
        (None, Some(lag_ms)) if lag_ms > STANDBY_LAG_MS_MAX => (
            Alert::StandbyBehind,
            "is more than a minute behind",
            "A promotion would take longer. Check its log.".into(),
        ),
        (None, _) => return None,
    };
    let text = format!("{} of standby {} {state}", member.name, member.standby);
    let advice = format!("{cause} If it was decommissioned, delete its object under standbys/ in the archive.");
    Some(warning(name, alert, &text, &advice))
}

/// If the peer runs, the remaining members may be unable to form a quorum without the one that links them.
pub(crate) fn unreachable(name: &str, peer: &str) -> Problem {
    let advice = "Check its process and the network, or replace the member.";
    no_restart(name, Alert::MemberDown, &format!("{peer} is unreachable"), advice)
}

/// Without the table of groups, nobody knows whether each can spare a voter.
pub(crate) fn groups_unknown(name: &str) -> Problem {
    let advice = "Check again. If this lasts, check the member's log.";
    no_restart(name, Alert::GroupDegraded, "The state of the data groups is unknown", advice)
}

pub(crate) fn behind(name: &str) -> Problem {
    let advice = "It does not count towards a quorum yet. If this lasts, check its disk and its log.";
    Problem { restart: Restart::IfTolerated, ..warning(name, Alert::MemberBehind, "The member is catching up", advice) }
}

/// Returns a problem if the loss of one member would stop a group. That is expected of a cluster with only one member.
pub(crate) fn of_fault_tolerance(name: &str, tolerance: &FaultTolerance, members: usize) -> Option<Problem> {
    if tolerance.tolerates_a_loss() || members < 2 {
        return None;
    }
    let advice = format!("{} A restart needs three running voters in each group.", tolerance.summary());
    Some(no_restart(name, Alert::NoFaultTolerance, "The quorum has no member to spare", &advice))
}

/// Reports a member whose cluster port serves another database than the sharded one.
pub(crate) fn of_sharding(name: &str, survey: &Survey) -> Option<Problem> {
    let served = survey.cluster_database;
    let sharded = survey.sharded_database.filter(|sharded| *sharded != served)?;
    let advice = format!(
        "After a gather, Redis Cluster clients would get the keys of database {served} there. Restart the member with \
         --redis-cluster-database {sharded}."
    );
    let text = format!("--redis-cluster-database differs from the sharded database, which is {sharded}");
    Some(warning(name, Alert::SettingsDiffer, &text, &advice))
}

pub(crate) fn of_settings(name: &str, differences: &[String]) -> Option<Problem> {
    if differences.is_empty() {
        return None;
    }
    let advice = format!("{}. Correct the settings, and restart those members.", differences.join("; "));
    Some(warning(name, Alert::SettingsDiffer, "The members' settings differ", &advice))
}

pub(crate) fn lost_zone(name: &str, zone: &str) -> Problem {
    let advice = "Its voters are not replaced if that would give another zone the majority. Start or add a member there, or in a new zone.";
    warning(name, Alert::MemberDown, &format!("No member of zone {zone} is running"), advice)
}

pub(crate) fn slow(name: &str, peer: &str) -> Problem {
    warning(name, Alert::MemberSlow, &format!("{peer} is responding slowly"), "Check its CPU, memory and network.")
}

/// Converts an entry of `MemberClient::recent_failures`, which defines the two-minute window.
pub(crate) fn failure(name: &str, what: &str) -> Problem {
    let alert = match what {
        BUCKET_FAILS => Alert::BucketFailing,
        OBJECT_LOST => Alert::ObjectLost,
        ARCHIVE_GAP => Alert::ArchiveGap,
        _ => Alert::BackgroundWorkFailing,
    };
    warning(name, alert, what, "This happened in the last two minutes. See the member's log for details.")
}

pub(crate) fn open_import(name: &str) -> Problem {
    let advice = "Its keys do not expire until it does. If it has ended, run it again, or keep what it has copied and \
                  restore the TTLs with `triune import redis --restore-ttls`.";
    warning(name, Alert::BackgroundWorkFailing, "An import from Redis has not cut over", advice)
}

fn warning(name: &str, alert: Alert, text: &str, advice: &str) -> Problem {
    Problem {
        alert: alert.name().into(),
        restart: Restart::Safe,
        text: text.into(),
        advice: advice.into(),
        members: vec![name.into()],
    }
}

fn no_restart(name: &str, alert: Alert, text: &str, advice: &str) -> Problem {
    Problem { restart: Restart::Unsafe, ..warning(name, alert, text, advice) }
}

/// A rolling restart of five members stays below this.
const LEADER_CHANGES_MAX: u64 = 10;
const PURGE_OVERDUE_S_MAX: u64 = 6 * 3_600;
const CERTIFICATE_NOTICE_S: u64 = 14 * 86_400;
/// It is normal for these to be full. The rule of [`Alert::LimitNear`] leaves them out too.
const EVICTING_LIMITS: [&str; 2] = ["cache.script_bytes_max", "cache.tracking_bytes_max"];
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
const QUOTA: &str = Status::QUOTA;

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
    fn a_limit_that_evicts_may_be_full() {
        let mut usage = Usage::default();
        usage.record("cache.script_bytes_max", 100, 100);
        assert!(texts(&Status { has_leader: true, ..Status::default() }, &usage).is_empty());
    }

    #[test]
    fn a_certificate_is_a_warning_before_its_end_and_forbids_a_restart_after_it() {
        const DAY_S: u64 = 86_400;
        let restart = |lifetime_s, now_s| {
            let mut problems = Problems::of("m1");
            of_certificate("peer_cert", Validity { not_before_s: 0, not_after_s: lifetime_s }, now_s, &mut problems);
            problems.list.pop().map(|problem| problem.restart)
        };
        assert_eq!(restart(365 * DAY_S, 350 * DAY_S), None);
        assert_eq!(restart(365 * DAY_S, 352 * DAY_S), Some(Restart::Safe));
        assert_eq!(restart(365 * DAY_S, 365 * DAY_S + 1), Some(Restart::Unsafe));
        assert_eq!(restart(DAY_S, DAY_S / 2), None);
    }

    #[test]
    fn only_a_member_with_a_small_quota_says_that_it_has_reached_it() {
        let alarms = vec![(3, AlarmKind::Quota)];
        let alarmed = Status { has_leader: true, alarms, ..Status::default() };
        let with_quota = |quota_bytes| {
            let mut usage = Usage::default();
            usage.record(QUOTA, 4 << 20, quota_bytes);
            texts(&Status { quota_bytes, ..alarmed.clone() }, &usage)
        };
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
