//! A randomised test of disk replacement. Members lose disks repeatedly, and their requests are logged early or late,
//! also between the leader's reading of the table and its configuration entry.
//!
//! 1. Each voter, of the incoming and the outgoing configuration, is a disk that the table names.
//! 2. Once the requests end, the table and the configuration converge on each member's newest accepted disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use triune_consensus::{ConfigChange, Configuration, Index};
use triune_transport::{ClusterId, NodeId};

use super::op::{ConfigContext, MemberReplace};
use super::reconcile::{ConfigStep, steps_of_first_group};
use super::tables::System;
use super::{FormedMember, MemberRecord, first_records};
use crate::random::Rng;

enum Logged {
    Replace(MemberReplace),
    Config(Configuration, ConfigContext),
}

struct Simulation {
    rng: Rng,
    applied: System,
    index: u64,
    log: VecDeque<Logged>,
    /// The configuration that is in force: the last one logged.
    config: Configuration,
    /// Entries of configurations that are logged and not applied.
    unapplied: usize,
    /// Each member's current disk, and whether the cluster has accepted it.
    running: BTreeMap<String, (u64, bool)>,
    /// Replacement requests that are not logged yet.
    late: Vec<MemberReplace>,
    next_disk: u64,
    /// Counts of completed replacements and of outdated requests.
    seen: (u32, u32),
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let member = |(name, disk): (&str, u64)| FormedMember {
            name: name.to_owned(),
            disk: NodeId(disk),
            peer_addr: format!("{name}:2380"),
        };
        let formed: Vec<_> = [("a", 10), ("b", 20), ("c", 30)].into_iter().map(member).collect();
        let mut applied = System::default();
        assert!(applied.form(first_records(ClusterId(9), &formed)));
        Self {
            rng: Rng::new(seed),
            config: (*applied.config).clone(),
            applied,
            index: 1,
            log: VecDeque::new(),
            unapplied: 0,
            running: BTreeMap::new(),
            late: Vec::new(),
            next_disk: 100,
            seen: (0, 0),
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.rng.draw() % bound as u64).unwrap()
    }

    fn record(&self, name: &str) -> &MemberRecord {
        self.applied.members.values().find(|record| record.name == name).unwrap()
    }

    fn request(&self, name: &str, disk: u64) -> MemberReplace {
        let expected_disks = self.record(name).current_disks();
        MemberReplace { name: name.to_owned(), disk, peer_addr: format!("{name}-{disk}:2380"), expected_disks }
    }

    fn lose_a_disk(&mut self) {
        let name = ["a", "b"][self.below(2)];
        self.next_disk += 1;
        self.running.insert(name.to_owned(), (self.next_disk, false));
    }

    /// A disk that is not accepted yet sends a request, which may be delayed.
    fn ask(&mut self) {
        let waiting: Vec<_> = self.running.iter().filter(|(_, (_, taken))| !taken).collect();
        let requests: Vec<_> = waiting.into_iter().map(|(name, (disk, _))| self.request(name, *disk)).collect();
        self.late.extend(requests);
    }

    fn log_a_request(&mut self) {
        if !self.late.is_empty() {
            let at = self.below(self.late.len());
            let request = self.late.swap_remove(at);
            self.log.push_back(Logged::Replace(request));
        }
    }

    /// The leader checks what is applied and appends a step, if no change of it is in progress.
    fn lead(&mut self) -> bool {
        if self.unapplied > 0 {
            return false;
        }
        let members: Vec<_> = self.applied.members.values().cloned().collect();
        let steps = steps_of_first_group(&members, &self.config);
        if steps.is_empty() {
            return false;
        }
        let at = self.below(steps.len());
        let Some(ConfigStep { change, context, .. }) = steps.into_iter().nth(at) else { return false };
        self.append(changed(&self.config, &change), context);
        true
    }

    fn append(&mut self, config: Configuration, context: ConfigContext) {
        self.config = config.clone();
        self.unapplied += 1;
        self.log.push_back(Logged::Config(config, context));
    }

    fn apply(&mut self) {
        let Some(entry) = self.log.pop_front() else { return };
        self.index += 1;
        match entry {
            Logged::Replace(request) => self.apply_request(&request),
            Logged::Config(config, context) => {
                self.unapplied -= 1;
                let joint = config.is_joint();
                self.applied.apply_config(config, &context, Index(self.index));
                self.seen.0 += u32::from(joint);
                if joint {
                    // The leader leaves the joint configuration by itself.
                    let left = Configuration { outgoing: BTreeSet::new(), ..self.config.clone() };
                    self.append(left, ConfigContext::default());
                }
            }
        }
        let named: BTreeSet<NodeId> =
            self.applied.members.values().flat_map(|r| r.peers().map(|(node, _)| node)).collect();
        let config = &self.applied.config;
        let voters: BTreeSet<NodeId> = config.voters.union(&config.outgoing).copied().collect();
        assert!(voters.is_subset(&named), "{voters:?} vote, the table names {named:?}");
    }

    fn apply_request(&mut self, request: &MemberReplace) {
        let taken = self.applied.request_replacement(request).is_ok();
        self.seen.1 += u32::from(!taken);
        if let Some(running) = self.running.get_mut(&request.name).filter(|(disk, _)| *disk == request.disk) {
            running.1 |= taken;
        }
    }

    fn act(&mut self) {
        match self.below(10) {
            0 => self.lose_a_disk(),
            1..3 => self.ask(),
            3..5 => self.log_a_request(),
            5..7 => drop(self.lead()),
            _ => self.apply(),
        }
    }

    /// No disk is lost any more.
    fn converge(&mut self) {
        for _ in 0..200 {
            self.ask();
            self.log_a_request();
            self.lead();
            while !self.log.is_empty() {
                self.apply();
            }
        }
        while !self.late.is_empty() {
            self.log_a_request();
        }
        while !self.log.is_empty() || self.lead() {
            self.apply();
        }
        let disks: BTreeSet<NodeId> = self.applied.members.values().map(MemberRecord::node).collect();
        assert_eq!(*self.applied.config, Configuration::of(disks));
        for (name, (disk, taken)) in &self.running {
            assert!(*taken, "{name}'s disk {disk} was never accepted");
            assert_eq!(self.record(name).current_disks(), [*disk], "{name}");
        }
    }
}

/// The configuration after a change, as a leader appends it: a replacement is joint.
fn changed(config: &Configuration, change: &ConfigChange) -> Configuration {
    let mut next = config.clone();
    match change {
        ConfigChange::AddLearner(node) => {
            next.learners.insert(*node);
        }
        ConfigChange::Promote(node) => {
            next.learners.remove(node);
            next.voters.insert(*node);
        }
        ConfigChange::Remove(node) => {
            next.learners.remove(node);
            next.voters.remove(node);
        }
        ConfigChange::Replace { old, new } => {
            next.outgoing = std::mem::take(&mut next.voters);
            next.voters = next.outgoing.iter().copied().filter(|node| node != old).chain([*new]).collect();
            next.learners.remove(new);
        }
        other => panic!("no step asks for {other:?}"),
    }
    next
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn whatever_is_logged_in_between_the_table_names_every_voter_and_the_newest_disk_has_its_place() {
    let (mut replaced, mut void) = (0, 0);
    for seed in 0..1_000 {
        let mut sim = Simulation::new(seed);
        for _ in 0..200 {
            sim.act();
        }
        sim.converge();
        replaced += sim.seen.0;
        void += sim.seen.1;
    }
    println!("{replaced} replacements, {void} requests void");
    assert!(replaced > 2_000 && void > 2_000, "{replaced} replacements, {void} requests void");
}
