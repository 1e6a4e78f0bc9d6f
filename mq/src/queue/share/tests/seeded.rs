//! Consumers under delayed, duplicated and lost operations, closed sessions, restarts, transactions and cleanup.
//!
//! A record never has two live locks. It ends accepted or as one dead letter, and never as both. Only an aborted record,
//! or one that cleanup has removed, may end as neither.

use std::collections::BTreeSet;

use triune_sim::Rng;

use super::*;

const MEMBERS: [&str; 3] = ["a", "b", "c"];

/// A group and an offset.
type Key = (usize, i64);

#[derive(Clone)]
enum Proposal {
    Acquire(&'static str, Offer),
    Acknowledge(&'static str, Acknowledge),
}

#[derive(Default)]
struct Fate {
    lock: Option<(&'static str, u64)>,
    deliveries: i16,
    is_accepted: bool,
    is_aborted: bool,
    /// Retention or compaction may remove it.
    is_removable: bool,
}

struct Simulation {
    rng: Rng,
    all: Cluster,
    fates: BTreeMap<Key, Fate>,
    proposals: Vec<Proposal>,
    open: Vec<(usize, Marker)>,
}

impl Simulation {
    fn step(&mut self) {
        let (group, member) = (self.rng.below(3) as usize, *self.rng.pick(&MEMBERS).unwrap());
        match self.rng.below(100) {
            0..8 => self.produce(group),
            8..25 => {
                let offer = self.all.offer(group, self.rng.range(1, 6) as usize, self.rng.coin());
                self.proposals.extend(offer.map(|offer| Proposal::Acquire(member, offer)));
            }
            25..45 => self.acknowledge(member, group),
            45..48 => {
                let ack_op = self.all.partition_acks(member, group, Vec::new(), Copies::new());
                self.proposals
                    .push(Proposal::Acknowledge(member, Acknowledge { ends_session: self.rng.coin(), ..ack_op }));
            }
            48..87 => {
                let Some(at) = self.rng.index(self.proposals.len()) else { return };
                match self.rng.below(12) {
                    0 => drop(self.proposals.swap_remove(at)),
                    1 => self.apply(self.proposals[at].clone()),
                    _ => {
                        let proposal = self.proposals.swap_remove(at);
                        self.apply(proposal);
                    }
                }
            }
            87..90 => self.all.now_ms += self.rng.below(3) * LOCK_MS / 2,
            90..92 => self.all.restart(group),
            92..94 => self.all.deliver(group, self.rng.below(3) as usize),
            94..97 => self.end_transaction(),
            97 => self
                .all
                .set("dead", &[(Setting::TakesDeadLetters, if self.rng.below(4) > 0 { "true" } else { "false" })]),
            _ => self.clean(group),
        }
    }

    fn produce(&mut self, group: usize) {
        let (mut records, kind) = (self.all.records(group, self.rng.range(1, 6) as i64), self.rng.below(5));
        for record in &mut records {
            let fate = Fate { is_removable: self.rng.below(4) == 0, is_aborted: kind == 0, ..Fate::default() };
            record.key = if fate.is_removable { Some("same".into()) } else { record.key.take() };
            self.fates.insert((group, record.offset), fate);
        }
        match kind {
            0 | 1 => self.open.push((group, self.all.begin(group, &records, kind == 1))),
            _ => self.all.append(group, Batch::build(&records, None)),
        }
    }

    fn end_transaction(&mut self) {
        let Some((group, marker)) = self.open.pop() else { return };
        self.all.queues[group].write_marker("t", group as i32, marker, 1);
    }

    fn clean(&mut self, group: usize) {
        self.all.restart(group);
        let queue = &mut self.all.queues[group];
        if self.rng.below(4) == 0 {
            let below = self.rng.below(queue.offsets("t", group as i32).unwrap().end as u64 + 1) as i64;
            let deletion = DeleteRecords { topic: "t".into(), partition: group as i32, below: Some(below) };
            queue.delete_records(&deletion).unwrap();
            return self.fates.range_mut((group, 0)..(group, below)).for_each(|(_, fate)| fate.is_removable = true);
        }
        let mut cleaner = queue.cleaner("", self.all.now_ms, self.all.now_ms);
        while cleaner.step().is_some_and(|cleanups| queue.clean(&cleanups)) {}
        self.all.restart(group);
    }

    /// The member does not know that a lock has expired.
    fn acknowledge(&mut self, member: &'static str, group: usize) {
        let mut acks = Vec::<Ack>::new();
        let mut ack_type = Accept;
        for ((_, offset), fate) in self.fates.range((group, 0)..(group, i64::MAX)) {
            if self.rng.below(3) == 0 {
                ack_type = *self.rng.pick(&[Accept, Accept, Release, Reject, Renew]).unwrap();
            }
            if fate.lock.is_some_and(|(holder, until)| holder == member && until + LOCK_MS / 2 > self.all.now_ms) {
                match acks.last_mut().filter(|last| (last.offsets.end, last.ack_type) == (*offset, ack_type)) {
                    Some(last) => last.offsets.end += 1,
                    None => acks.push(Ack { offsets: *offset..offset + 1, ack_type }),
                }
            }
        }
        self.proposals.push(Proposal::Acknowledge(member, self.all.partition_acks(member, group, acks, Copies::new())));
    }

    fn apply(&mut self, proposal: Proposal) {
        match proposal {
            Proposal::Acquire(member, offer) => self.acquire(member, &offer),
            Proposal::Acknowledge(member, ack_op) => self.apply_acks(member, &ack_op),
        }
    }

    fn acquire(&mut self, member: &'static str, offer: &Offer) {
        for (offset, deliveries) in self.all.acquire(member, offer) {
            let fate =
                self.fates.get_mut(&(offer.acquisition.partition.1 as usize, offset)).expect("it is not a marker");
            assert!(fate.lock.is_none_or(|(_, until)| until <= self.all.now_ms), "{offset} has two locks");
            let is_hidden = fate.is_aborted && self.all.rules.read_committed;
            assert!(!fate.is_accepted && !is_hidden, "{offset} is delivered");
            assert!(deliveries == fate.deliveries + 1 && deliveries <= self.all.rules.deliveries_max);
            (fate.lock, fate.deliveries) = (Some((member, self.all.now_ms + LOCK_MS)), deliveries);
        }
    }

    fn apply_acks(&mut self, member: &'static str, ack_op: &Acknowledge) {
        let PartitionAcks { partition: (_, index), acks, .. } = &ack_op.acknowledgements[0];
        let (group, now_ms, result) = (*index as usize, self.all.now_ms, self.all.log(ack_op.clone()));
        let holds = |fate: &Fate| fate.lock.is_some_and(|(holder, until)| holder == member && until > now_ms);
        let each = || acks.iter().flat_map(|ack| ack.offsets.clone().map(|offset| (offset, ack.ack_type)));
        let is_valid = each().all(|(offset, _)| holds(&self.fates[&(group, offset)]));
        assert_eq!(result != Err(ErrorCode::INVALID_RECORD_STATE), is_valid);
        for (offset, ack_type) in each().filter(|_| is_valid) {
            let fate = self.fates.get_mut(&(group, offset)).unwrap();
            let fails = ack_type == Reject || (ack_type == Release && fate.deliveries == ack_op.rules.deliveries_max);
            let is_left = |rest: &Remainder| rest.acks.iter().any(|ack| ack.offsets.contains(&offset));
            if !(fails && result.as_ref().map_or(true, is_left)) {
                (fate.lock, fate.is_accepted) =
                    ((ack_type == Renew).then_some((member, now_ms + LOCK_MS)), ack_type == Accept);
            }
        }
        if ack_op.ends_session && acks.is_empty() {
            let fates = self.fates.range_mut((group, 0)..(group, i64::MAX)).map(|(_, fate)| fate);
            fates.filter(|fate| holds(fate)).for_each(|fate| fate.lock = None);
        }
        let rest = result.ok().filter(|rest| !rest.offsets.is_empty());
        self.proposals.extend(rest.map(|rest| Proposal::Acknowledge(member, self.all.next(ack_op, rest))));
    }

    /// One consumer accepts what is left.
    fn drain(&mut self) {
        (0..self.open.len()).for_each(|_| self.end_transaction());
        self.all.set("dead", &[(Setting::TakesDeadLetters, "true")]);
        self.all.now_ms += LOCK_MS;
        for group in (0..3).cycle().take(3_000) {
            if self.all.start_and_lag(group).unwrap().1 == 0
                && self.all.availability(group, 1, true).exhausted.is_empty()
            {
                continue;
            }
            self.all.finish(self.all.partition_acks("last", group, Vec::new(), Copies::new())).unwrap();
            self.all.offer(group, 100, true).inspect(|offer| self.acquire("last", offer));
            let held = self.fates.iter().filter(|(_, fate)| fate.lock.is_some_and(|(holder, _)| holder == "last"));
            let acks = held.map(|((_, offset), _)| Ack { offsets: *offset..offset + 1, ack_type: Accept }).collect();
            self.apply_acks("last", &self.all.partition_acks("last", group, acks, Copies::new()));
        }
        self.all.deliver_all();
    }

    /// Returns the numbers of accepted records and of dead letters.
    fn check(&self) -> [usize; 2] {
        let mut dead = BTreeSet::new();
        for letter in self.all.letters() {
            let key: Key = (header(&letter, "partition").parse().unwrap(), header(&letter, "offset").parse().unwrap());
            let (fate, copy) = (&self.fates[&key], self.all.rules.copies_records.then(|| key.1.to_string().into()));
            assert!(dead.insert(key) && !fate.is_accepted, "{key:?} has ended twice");
            assert!(letter.value == copy || (letter.value.is_none() && (fate.is_removable || fate.is_aborted)));
            assert_eq!(header(&letter, "delivery.count"), fate.deliveries.to_string());
        }
        for (key, fate) in &self.fates {
            assert!(fate.is_accepted || dead.contains(key) || fate.is_aborted || fate.is_removable, "{key:?} is lost");
        }
        assert!((0..3).all(|group| self.all.start_and_lag(group).unwrap().1 == 0));
        [self.fates.values().filter(|fate| fate.is_accepted).count(), dead.len()]
    }
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn each_record_ends_accepted_or_as_one_dead_letter_under_faults() {
    for seed in 0..40 {
        println!("seed {seed}");
        let (mut rng, mut all) = (Rng::new(seed), Cluster::new());
        (all.rules.read_committed, all.rules.copies_records) = (rng.coin(), rng.coin());
        (all.rules.deliveries_max, all.rules.window_max) = (rng.range(2, 4) as i16, rng.range(4, 40) as i32);
        let ratio = (Setting::MinCleanableDirtyRatio, "0");
        all.set("t", &[(Setting::CleanupPolicy, "compact,delete"), (Setting::SegmentBytes, "1"), ratio]);
        let mut sim = Simulation { rng, all, fates: BTreeMap::new(), proposals: Vec::new(), open: Vec::new() };
        (0..1_000).for_each(|_| sim.step());
        sim.drain();
        let counts = sim.check();
        assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
    }
}
