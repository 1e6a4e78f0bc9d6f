//! Starts a new cluster from a random cut of the archive, as `triune restore --at` does, and lets it finish the
//! transactions that the cut has interrupted. It has another number of members, and faults of its own.
//!
//! 1. Each transaction is whole or absent: across the stores, across the cache's groups, and Kafka's.
//! 2. Each that was acknowledged before the cut began is there.
//! 3. The revision has jumped, and so has the end of each partition, also of a topic that was in transit to its group.

use triune_consensus::Configuration;
use triune_member::format::restore::{Rewind, detach};
use triune_member::recovery::archive::{Archive, Manifest, Restorer};
use triune_member::system::initial_placement::{self, RestoreScope, Share};
use triune_member::testing::{attach, initial_configuration};
use triune_sim::{FaultClass, Swarm};
use triune_storage::OrderedStore as _;
use triune_transport::{GroupId, Nanos, NodeId};

use super::zones::Zones;
use super::{Ev, Shape, Simulation};
use crate::files::Files;
use crate::operator::AllowedTasks;
use crate::orders::JUMP_MIN;
use crate::typed::WithKv as _;

/// Events that must occur over many seeds.
pub const OF_RESTORES: [&str; 7] = [
    "restored with data groups",
    "restored with a transaction in progress",
    "restored with a commit across groups",
    "restored with a Kafka transaction",
    "restored with an order",
    "move begun by hand",
    "cut over several leaders",
];

/// How far the clients were at one time.
#[derive(Clone, Copy, Default)]
pub(super) struct Acknowledged {
    at: Nanos,
    /// The highest counter of the transactions across groups.
    count: u64,
    kafka_commits: usize,
}

impl Simulation {
    pub(super) fn acknowledged(&self) -> Acknowledged {
        let count = self.spanning.as_ref().map_or(0, |clients| clients.count());
        Acknowledged { at: self.now, count, kafka_commits: self.queue.transactional.commits() }
    }

    pub(super) fn judge_restore(&mut self) -> Result<(), String> {
        self.end_faults()?;
        self.slowdown = 6;
        self.judge_cuts()?;
        let archiver = self.archiver.as_mut().expect("this workload has one");
        let (cut, acknowledged) = archiver.draw_cut().map_err(|error| error.to_string())?;
        let archive = archiver.archive.clone();

        let mut new = self.successor(&cut, acknowledged);
        let result = new.restore(&archive, &cut).and_then(|()| new.settle()).and_then(|()| {
            self.clients.orders.judge_restored(&mut new.nodes, new.now, acknowledged.at, &mut self.counters)?;
            let mut members = new.group_rows().into_iter();
            members.try_for_each(|rows| self.queue.transactional.judge_restored(&rows, acknowledged.kafka_commits))
        });
        result.map_err(|what| format!("restored on {} members: {what}\n{cut:?}", new.nodes.len()))?;

        self.steps += new.steps;
        self.counters.add(OF_RESTORES[0], cut.data_groups().next().is_some().into());
        self.counters.add(OF_RESTORES[1], new.counters.of(OF_RESTORES[1]));
        self.counters.add(OF_RESTORES[2], (acknowledged.count > 0).into());
        self.counters.add(OF_RESTORES[3], (acknowledged.kafka_commits > 0).into());
        self.judge_replay()
    }

    /// Creates the simulation of the new cluster. Its only client reads what the transactions across groups have left.
    fn successor(&mut self, cut: &Manifest, acknowledged: Acknowledged) -> Self {
        let mut rng = self.rng.fork("successor");
        let shape = Shape {
            members: *rng.pick(&[1, 1, 3, 4]).expect("there are four"),
            groups: cut.global_groups(),
            data_groups: 0,
            awaits_data: false,
            allowed_tasks: AllowedTasks { changes: false, removes: false },
            zones: Zones::default(),
        };
        let swarm = Swarm::draw(&mut rng, &FAULTS, Nanos::from_millis(500));
        let mut new = Self::new(rng.next_u64() >> 32, rng, shape, swarm, self.now..self.now);
        new.is_restored = true;
        new.stopped = true;
        // The log time continues from the old cluster's, with the error that wrong clocks have left in it.
        new.clocks = std::mem::take(&mut self.clocks);
        new.spanning = self.spanning.take().map(|clients| clients.after_restore(acknowledged.count));
        new
    }

    /// Fills each initial member's files.
    fn restore(&mut self, archive: &Archive, cut: &Manifest) -> Result<(), String> {
        let initial_members = Vec::from_iter(self.formed.iter().map(|member| member.disk));
        for node in &self.nodes {
            let share = Share::of(&node.name, self.formed.iter().map(|member| member.name.as_str()))
                .expect("it is an initial member");
            let mut restorer = Restorer::new(archive.clone(), &node.files.list, RestoreScope::Member(share));
            let mut open = |group| Ok(node.files.store(group).0 as _);
            let restored = restorer.advance(cut, &mut open, &mut |_| true).and_then(|()| restorer.flush());
            restored.map_err(|error| error.to_string())?;
            found(&node.files, cut, share, &initial_members);
        }
        let stores = Vec::from_iter(self.group_rows().swap_remove(0).into_values());
        let has_ended = crate::transactions::have_ended(&stores) && crate::spanning::nothing_remains(&stores);
        self.counters.add(OF_RESTORES[1], (!has_ended).into());
        Ok(())
    }

    /// Starts the cluster, and runs until nothing is left to finish.
    fn settle(&mut self) -> Result<(), String> {
        (0..self.nodes.len()).try_for_each(|n| self.start(n))?;
        self.events.push(self.now, Ev::Wall);
        self.plan_chaos();
        // Each group jumps at its own first entry, so the faults fall between those.
        let faults_end = self.now.after(self.rng.span(Nanos::ZERO, Nanos::from_secs(3)));
        while self.now < faults_end {
            self.turn()?;
        }
        self.end_faults()?;

        self.events.push(self.now, Ev::SpanningClient);
        self.expect("a transaction across groups reads all tags", Nanos::from_secs(30), |w| {
            Ok(w.spanning.as_ref().is_none_or(|clients| clients.has_read_last))
        })?;
        self.expect("the revision jumps, and every group has a leader", Nanos::from_secs(30), |w| {
            let mut members = w.nodes.iter().flat_map(|node| &node.member);
            Ok(members.all(|member| {
                let has_committed = |view: triune_consensus::View<()>| view.leader.is_some() && view.last.epoch.0 > 0;
                member.kv().revision() > JUMP_MIN && member.views().all(|(_, view)| has_committed(view))
            }))
        })?;
        let calm_end = self.now.after(Nanos::from_secs(1));
        self.expect("the leaders begin their work", Nanos::from_secs(30), |w| Ok(w.now > calm_end))?;
        self.await_transactions()
    }
}

/// Detaches an initial member's rows from the old cluster, and attaches them to the new one.
fn found(files: &Files, cut: &Manifest, share: Share, initial_members: &[NodeId]) {
    let global = (0..cut.global_groups()).map(GroupId);
    for group in global.clone().chain(cut.data_groups().filter(|group| share.has(*group))) {
        let rows = files.store(group).0;
        let changes = detach(&*rows.view().unwrap(), None, Rewind::default()).unwrap();
        rows.commit(changes).unwrap();
    }
    for group in global {
        attach(&*files.store(group).0, Configuration::of(initial_members.iter().copied())).unwrap();
    }
    initial_placement::reserve(&*files.first, cut.data_groups()).unwrap();
    let table = initial_placement::place(&*files.first, initial_members, cut.global_groups()).unwrap();
    for (group, row) in table.data_rows().filter(|(group, _)| share.has(*group)) {
        attach(&*files.store(group).0, initial_configuration(row)).unwrap();
    }
}

const FAULTS: [FaultClass; 4] =
    [FaultClass::Kill, FaultClass::PowerLoss, FaultClass::PowerLossOfAll, FaultClass::Partition];
