//! Finds consumer groups that do not advance, share groups that hold records past their retention, and delay topics
//! that cannot deliver theirs.
//!
//! The leader of group 0 samples the lag report. [`Backlogs`] picks the suspects from it without any I/O, and a read of
//! each suspect's next records confirms the problem. A new leader starts its measurements again.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use triune_listener::http::Visitor;
use triune_mq::internal::api::{Inspector, PageAt};
use triune_mq::internal::consumer_group::{LagReport, PartitionLag};

use crate::alerts::Alert;
use crate::report::{Problem, Restart};
use crate::text::visible;

/// Where each group with lag was at the last sample.
#[derive(Debug, Default)]
pub(crate) struct Backlogs {
    /// The committed offset, and the uptime at which it was first seen with lag.
    positions: BTreeMap<Place, (Option<i64>, Duration)>,
}

/// A consumer group or share group in one partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    group: String,
    topic: String,
    partition: i32,
}

/// A problem that depends on the records from `offset` on.
#[derive(Debug, PartialEq, Eq)]
struct Suspect {
    place: Place,
    offset: i64,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A consumer group is stuck, unless its lag has no record to consume.
    Stuck,
    /// The same, in a partition in which it has never committed.
    NeverCommitted,
    /// A share group holds records, if the first one is older than this.
    Holding { retention_ms: u64 },
}

impl Backlogs {
    /// Takes a sample, and returns the problems that `member` reports until the next one.
    pub(crate) async fn check(&mut self, queue: &Inspector, member: &str, uptime: Duration) -> Option<Vec<Problem>> {
        // A visitor without an account may read everything.
        let visitor = Visitor::default();
        let report = queue.lag(&visitor).await.ok()?;
        let stranded = queue.stranded_delay_topics().await?.into_iter().take(PROBLEMS_MAX / 2);
        let mut problems = Vec::from_iter(stranded.map(|(topic, target)| stranded_problem(member, &topic, &target)));
        for suspect in self.sample(&report, uptime) {
            if problems.len() < PROBLEMS_MAX && suspect.is_confirmed(queue, &visitor).await == Some(true) {
                problems.push(suspect.problem(member));
            }
        }
        Some(problems)
    }

    /// Returns the suspects, those that have not moved for longest first.
    fn sample(&mut self, report: &LagReport, uptime: Duration) -> Vec<Suspect> {
        let before = std::mem::take(&mut self.positions);
        let mut suspects = Vec::new();
        for group in report.groups.iter().filter(|group| group.is_share_group || group.members > 0) {
            let topics = group.topics.iter().filter(|topic| topic.lag > 0);
            for (topic, at) in topics.flat_map(|it| watched(report.partitions(group, it)).map(|at| (&it.name, at))) {
                let kind = match (at.held_after_ms, at.committed) {
                    (Some(retention_ms), _) => Kind::Holding { retention_ms },
                    _ if group.is_share_group => continue,
                    (None, Some(_)) => Kind::Stuck,
                    (None, None) => Kind::NeverCommitted,
                };
                let place = Place { group: group.id.clone(), topic: topic.clone(), partition: at.partition };
                let unmoved = before.get(&place).filter(|(offset, _)| *offset == at.committed);
                let since = unmoved.map_or(uptime, |(_, since)| *since);
                let waited = uptime.saturating_sub(since);
                if kind.is_holding() || waited >= STUCK_AFTER {
                    suspects.push(((waited, at.lag), Suspect { place: place.clone(), offset: at.first_unread, kind }));
                }
                self.positions.insert(place, (at.committed, since));
            }
        }
        // Each kind has its own share of the reads. A lag of 1 is often only a marker, so it comes last.
        suspects.sort_by_key(|((waited, lag), _)| Reverse((*lag > 1, *waited)));
        let (holding, stuck): (Vec<_>, Vec<_>) =
            suspects.into_iter().map(|(_, suspect)| suspect).partition(|suspect| suspect.kind.is_holding());
        stuck.into_iter().take(SUSPECTS_MAX).chain(holding.into_iter().take(SUSPECTS_MAX)).collect()
    }
}

/// Picks the partitions with lag. Of those without a commit, one stands for all, so that they cost no memory.
fn watched(partitions: Vec<PartitionLag>) -> impl Iterator<Item = PartitionLag> {
    let (started, unstarted): (Vec<_>, Vec<_>) =
        partitions.into_iter().filter(|at| at.lag > 0).partition(|at| at.committed.is_some());
    // A lag of 1 is often only a marker.
    started.into_iter().chain(unstarted.into_iter().min_by_key(|at| at.lag == 1))
}

impl Kind {
    const fn is_holding(self) -> bool {
        matches!(self, Self::Holding { .. })
    }
}

impl Suspect {
    /// Returns `None` if the records cannot be read.
    async fn is_confirmed(&self, queue: &Inspector, visitor: &Visitor) -> Option<bool> {
        let Place { topic, partition, .. } = &self.place;
        if let Kind::Holding { retention_ms } = self.kind {
            return Some(queue.age_ms(visitor, topic, *partition, self.offset).await? > retention_ms);
        }
        let (topic, ranges) = queue.topic(visitor, topic).await.ok()?;
        let mut rest = ranges.get(usize::try_from(*partition).ok()?)?.clone();
        rest.start = rest.start.max(self.offset);
        for _ in 0..PAGES_MAX {
            if rest.is_empty() {
                break;
            }
            // A page has no markers and no aborted records, and ends at an open transaction.
            let page = queue.records(visitor, &topic, *partition, PageAt::StartOf(rest.clone())).await.ok()?;
            if !page.records.is_empty() || page.offsets.end <= rest.start {
                return Some(!page.records.is_empty());
            }
            rest.start = page.offsets.end;
        }
        Some(false)
    }

    fn problem(&self, member: &str) -> Problem {
        let Place { group, topic, partition } = &self.place;
        let name = visible(group);
        let (alert, text, advice) = match self.kind {
            Kind::Stuck => (
                Alert::ConsumerGroupStuck,
                format!(
                    "The consumer group {name} has members and lag, but does not advance in \
                     partition {partition} of {topic}"
                ),
                format!(
                    "Check the logs of its consumers. If they fail on one record, move it to the dead letters with \
                     `triune consumer-group skip {} --topic {topic} --partition {partition}`.",
                    shell_word(&name)
                ),
            ),
            Kind::NeverCommitted => (
                Alert::ConsumerGroupStuck,
                format!("The consumer group {name} has members, but has never committed in partition {partition} of {topic}"),
                "Check the logs of its consumers, and that they commit. If they start at the latest record, this ends with \
                 their first commit there."
                    .to_owned(),
            ),
            Kind::Holding { .. } => (
                Alert::RecordsHeld,
                format!(
                    "The share group {name} holds records past their retention in partition {partition} of {topic}"
                ),
                "They take disk space until it has processed them. Run its consumers, or delete the group if it is no \
                 longer used."
                    .to_owned(),
            ),
        };
        Problem { alert: alert.name().into(), restart: Restart::Safe, text, advice, members: vec![member.into()] }
    }
}

fn stranded_problem(member: &str, topic: &str, target: &str) -> Problem {
    Problem {
        alert: Alert::DelayTargetMissing.name().into(),
        restart: Restart::Safe,
        text: format!("The delay topic {topic} cannot deliver its records, because its target {target} is gone"),
        advice: format!("They wait, and are delivered after `triune topic create {target}`. Or delete {topic} too."),
        members: vec![member.into()],
    }
}

/// Quotes a group's id for a command that an operator may paste. A client chooses the id, so it can be any text.
fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it));
    if is_plain { text.into() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

pub(crate) const BACKLOGS_INTERVAL: Duration = Duration::from_secs(30);
const STUCK_AFTER: Duration = Duration::from_secs(5 * 60);
/// How many partitions of each kind one sample reads.
const SUSPECTS_MAX: usize = 200;
/// How far a read looks for a record behind markers and aborted records.
const PAGES_MAX: usize = 10;
const PROBLEMS_MAX: usize = 20;

#[cfg(test)]
mod tests {
    use triune_mq::internal::consumer_group::{ConsumerGroupLag, TopicLag};

    use super::*;

    fn group(members: usize, offset: i64, lag: i64) -> ConsumerGroupLag {
        let at =
            PartitionLag { partition: 2, committed: Some(offset), first_unread: offset, lag, ..Default::default() };
        let topics = vec![TopicLag { name: "orders".into(), lag, started: vec![at] }];
        ConsumerGroupLag { id: "billing".into(), is_share_group: false, members, topics }
    }

    fn sample(backlogs: &mut Backlogs, group: ConsumerGroupLag, seconds: u64) -> Vec<Suspect> {
        let mut report = LagReport::default();
        report.topics = vec![("orders".into(), vec![0..0, 0..0, 5..10])];
        report.groups = vec![group];
        backlogs.sample(&report, Duration::from_secs(seconds))
    }

    #[test]
    fn a_group_with_members_that_never_commits_is_stuck() {
        let mut backlogs = Backlogs::default();
        let mut group = group(1, 0, 5);
        group.topics[0].started.clear();
        assert!(sample(&mut backlogs, group.clone(), 0).is_empty());
        let suspects = sample(&mut backlogs, group, 300);
        assert_eq!((suspects.len(), suspects[0].offset), (1, 5));
        assert!(suspects[0].problem("m1").text.contains("has never committed in partition 2 of orders"));
    }

    #[test]
    fn one_partition_stands_for_all_without_a_commit() {
        let at = |partition, committed, lag| PartitionLag { partition, committed, lag, ..Default::default() };
        let all = vec![at(0, None, 0), at(1, None, 1), at(2, None, 9), at(3, None, 9), at(4, Some(0), 1)];
        assert_eq!(Vec::from_iter(watched(all).map(|at| at.partition)), [4, 2]);
    }

    #[test]
    fn a_group_with_members_and_lag_is_stuck_after_five_minutes() {
        let mut backlogs = Backlogs::default();
        assert!(sample(&mut backlogs, group(1, 7, 3), 0).is_empty());
        assert!(sample(&mut backlogs, group(1, 7, 4), 299).is_empty());
        let problem = sample(&mut backlogs, group(1, 7, 5), 300)[0].problem("m1");
        assert_eq!(problem.alert, "TriuneConsumerGroupStuck");
        assert!(problem.advice.contains("`triune consumer-group skip billing --topic orders --partition 2`"));
    }

    #[test]
    fn progress_and_a_time_without_members_or_lag_restart_the_clock() {
        for between in [group(1, 6, 3), group(0, 7, 3), group(1, 7, 0)] {
            let mut backlogs = Backlogs::default();
            sample(&mut backlogs, group(1, 7, 3), 0);
            assert!(sample(&mut backlogs, between, 300).is_empty());
            assert!(sample(&mut backlogs, group(1, 7, 3), 330).is_empty());
            assert_eq!(sample(&mut backlogs, group(1, 7, 3), 630).len(), 1);
        }
    }

    #[test]
    fn a_share_group_is_a_suspect_only_while_retention_waits_for_it() {
        let mut backlogs = Backlogs::default();
        let mut workers = ConsumerGroupLag { is_share_group: true, ..group(1, 7, 3) };
        for seconds in [0, 600] {
            assert!(sample(&mut backlogs, workers.clone(), seconds).is_empty());
        }
        workers.members = 0;
        workers.topics[0].started[0].held_after_ms = Some(100);
        let suspects = sample(&mut backlogs, workers, 630);
        assert_eq!((suspects[0].offset, suspects[0].kind), (7, Kind::Holding { retention_ms: 100 }));
        assert_eq!(suspects[0].problem("m1").alert, "TriuneRecordsHeld");
    }

    #[test]
    fn an_unusual_id_is_quoted() {
        assert_eq!(shell_word("Ann's group"), r"'Ann'\''s group'");
    }
}
