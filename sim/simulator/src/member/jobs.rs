//! The checker of a share group: what its workers have learnt about each job, and what must follow from that.
//!
//! 1. A job has at most one live lock. Each delivery has its own count, and begins after the earlier lock was released
//!    or may have expired.
//! 2. Only the holder of the last delivery accepts or rejects a job, and only once.
//! 3. Each acknowledged job ends accepted or as exactly one dead letter, and never as both.
//! 4. A dead letter has a cause, and the delivery count and the copy that belong to its job.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_mq::RawRecord;
use triune_mq::internal::share::{AcknowledgeType, Rules};
use triune_sim::Counters;

use crate::member::pipeline::{Pipeline, Place, RowsByGroup, group_of, number_in};

#[derive(Default)]
pub struct Jobs(BTreeMap<Place, Job>);

#[derive(Debug, Default)]
pub struct Job {
    /// As it was delivered.
    value: Option<Bytes>,
    /// By delivery count. A delivery whose answer was lost is missing.
    locks: BTreeMap<i16, Lock>,
    /// The confirmed acknowledgement that has ended the job, with its delivery count.
    end: Option<(i16, AcknowledgeType)>,
    /// Acceptances that were sent and have no response.
    accepts_in_doubt: u32,
    may_be_rejected: bool,
}

/// Bounds in log time.
#[derive(Clone, Copy, Debug)]
pub struct Lock {
    pub from_ms_max: u64,
    /// It is 0 once the holder has requested a release.
    pub until_ms_min: u64,
}

impl Jobs {
    pub fn at(&mut self, place: Place) -> &mut Job {
        self.0.entry(place).or_default()
    }

    /// Checks the dead letters in the members' stores, after the workers have finished.
    pub fn judge(
        &self,
        pipeline: &Pipeline,
        rules: &Rules,
        members: &[RowsByGroup],
        counters: &mut Counters,
    ) -> Result<(), String> {
        let (unseen, mut dead) = (Job::default(), BTreeSet::new());
        let job_at = |place: &Place| self.0.get(place).unwrap_or(&unseen);
        for ((partition, _), letter) in pipeline.read_sink(members)? {
            let place =
                (number_in(&letter, "__dlq.errors.partition") as i32, number_in(&letter, "__dlq.errors.offset"));
            let (job, sent) = (job_at(&place), pipeline.acknowledged.get(&place));
            if !dead.insert(place) {
                return Err(format!("{place:?} has two dead letters: {job:?}"));
            }
            let is_copy = |sent: &RawRecord| (&letter.key, &letter.value) == (&sent.key, &sent.value);
            let has_content = if rules.copies_records { sent.is_none_or(is_copy) } else { letter.value.is_none() };
            if !job.explains(&letter, rules) || !has_content || partition != place.0 % pipeline.sink().partitions {
                return Err(format!("{job:?} has the dead letter {letter:?} in partition {partition}"));
            }
            counters.hit(if job.may_be_rejected {
                "dead letter of a rejection"
            } else {
                "dead letter of a last delivery"
            });
            counters.add("dead letter with a copy", rules.copies_records.into());
            let is_remote = group_of(pipeline.source(), place.0) != group_of(pipeline.sink(), partition);
            counters.add("dead letter through the outbox", is_remote.into());
        }
        for (place, sent) in &pipeline.acknowledged {
            let job = job_at(place);
            if job.value.is_some() && job.value != sent.value {
                return Err(format!("{sent:?} was delivered as {job:?}"));
            }
            if !dead.contains(place) && !job.may_be_accepted() {
                return Err(format!("{place:?} is lost: {job:?}"));
            }
        }
        Ok(())
    }
}

impl Job {
    pub fn delivered(&mut self, count: i16, lock: Lock, value: Option<Bytes>) -> Result<(), String> {
        let overlaps = |(other, old): (&i16, &Lock)| {
            let (earlier, later) = if *other < count { (old, &lock) } else { (&lock, old) };
            *other == count || later.from_ms_max < earlier.until_ms_min
        };
        if self.locks.iter().any(overlaps) {
            return Err(format!("delivery {count} gives a second lock {lock:?} on {self:?}"));
        }
        if self.end.is_some_and(|(last, _)| last < count) {
            return Err(format!("delivery {count} follows the end of {self:?}"));
        }
        self.locks.insert(count, lock);
        self.value = value;
        Ok(())
    }

    /// Returns the log time before which this delivery's lock is certainly live.
    pub fn locked_until_ms(&self, count: i16) -> u64 {
        self.locks.get(&count).map_or(0, |lock| lock.until_ms_min)
    }

    /// The holder of this delivery sends an acknowledgement, which may take effect from now on.
    pub fn sent(&mut self, count: i16, ack_type: AcknowledgeType) {
        match ack_type {
            AcknowledgeType::Accept => self.accepts_in_doubt += 1,
            AcknowledgeType::Reject => self.may_be_rejected = true,
            AcknowledgeType::Release => self.lock(count).until_ms_min = 0,
            AcknowledgeType::Renew => {}
            AcknowledgeType::Undo => unreachable!("the simulated workers are Kafka clients"),
        }
    }

    /// An acknowledgement was rejected, and had no effect.
    pub fn rejected(&mut self, ack_type: AcknowledgeType) {
        self.accepts_in_doubt -= u32::from(ack_type == AcknowledgeType::Accept);
    }

    /// An acknowledgement has taken effect. A renewed lock lasts at least until `until_ms`.
    pub fn confirmed(&mut self, count: i16, ack_type: AcknowledgeType, until_ms: u64) -> Result<(), String> {
        match ack_type {
            AcknowledgeType::Release => {}
            AcknowledgeType::Renew => self.lock(count).until_ms_min = until_ms,
            AcknowledgeType::Undo => unreachable!("the simulated workers are Kafka clients"),
            AcknowledgeType::Accept | AcknowledgeType::Reject => {
                if self.end.is_some() || self.last_count() > count {
                    return Err(format!("delivery {count} has no lock for its {ack_type:?} of {self:?}"));
                }
                self.accepts_in_doubt -= u32::from(ack_type == AcknowledgeType::Accept);
                self.end = Some((count, ack_type));
            }
        }
        Ok(())
    }

    fn explains(&self, letter: &RawRecord, rules: &Rules) -> bool {
        let count = number_in(letter, "__dlq.errors.delivery.count") as i16;
        let has_cause = self.may_be_rejected || count == rules.deliveries_max;
        has_cause
            && (self.last_count()..=rules.deliveries_max).contains(&count)
            && self.end.is_none_or(|end| end == (count, AcknowledgeType::Reject))
    }

    fn may_be_accepted(&self) -> bool {
        self.end.map_or(self.accepts_in_doubt > 0, |(_, ack_type)| ack_type == AcknowledgeType::Accept)
    }

    fn last_count(&self) -> i16 {
        self.locks.keys().next_back().copied().unwrap_or(0)
    }

    fn lock(&mut self, count: i16) -> &mut Lock {
        self.locks.get_mut(&count).expect("a worker acknowledges only what it got")
    }
}
