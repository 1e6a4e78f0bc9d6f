//! Starts a new cluster from a random cut of the archive or a random backup, as `triune restore` does, and lets it finish
//! the transactions that were in progress. It has another number of members, and faults of its own.
//!
//! 1. Each transaction is whole or absent: across the stores, across the cache's groups, and Kafka's.
//! 2. Each that was acknowledged before the cut or the backup began is there.
//! 3. The revision has jumped, and so has the end of each partition, also of a topic that was in transit to its group.

use std::io::Cursor;

use triune_consensus::Configuration;
use triune_member::BoxError;
use triune_member::api::FIRST_GROUP;
use triune_member::format::restore::Rewind;
use triune_member::recovery::archive::{Archive, Manifest, Restorer};
use triune_member::recovery::backup::BackupFile;
use triune_member::recovery::restore::Origin;
use triune_member::system::initial_placement::{self, RestoreScope, Share};
use triune_member::testing::{attach, initial_configuration};
use triune_sim::{FaultClass, Swarm};
use triune_transport::{Nanos, NodeId};

use super::backups::FREEZE_MS_MAX;
use super::zones::Zones;
use super::{Ev, Shape, Simulation};
use crate::member::files::Files;
use crate::member::operator::AllowedTasks;
use crate::member::orders::JUMP_MIN;
use crate::member::typed::WithKv as _;

/// Events that must occur over many seeds.
pub const OF_RESTORES: [&str; 6] = [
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

/// What a new cluster starts from.
enum Source {
    Cut(Box<Archive>, Box<Manifest>),
    Backup(Box<BackupFile>, Vec<u8>),
}

impl Source {
    fn origin(&self) -> Origin {
        match self {
            Self::Cut(archive, cut) => Origin::of_cut(archive.cluster(), cut),
            Self::Backup(backup, _) => backup.origin(),
        }
    }

    fn describe(&self) -> String {
        match self {
            Self::Cut(_, cut) => format!("{cut:?}"),
            Self::Backup(backup, _) => format!("{:?}", backup.header),
        }
    }

    /// Writes the rows of one initial member.
    fn import(&self, files: &Files, share: Share) -> Result<(), BoxError> {
        match self {
            Self::Cut(archive, cut) => {
                let mut restorer = Restorer::new(Archive::clone(archive), &files.list, RestoreScope::Member(share));
                let mut open = |group| Ok(files.store(group).0 as _);
                restorer.advance(cut, &mut open, &mut |_| true)?;
                restorer.flush()?;
            }
            Self::Backup(backup, file) => {
                for group in backup.header.all_groups().into_iter().filter(|group| share.has(*group)) {
                    backup.import(&mut Cursor::new(file), &files.list, group, &*files.store(group).0)?;
                }
            }
        }
        Ok(())
    }
}

impl Simulation {
    pub(super) fn acknowledged(&self) -> Acknowledged {
        let count = self.spanning.as_ref().map_or(0, |clients| clients.count());
        Acknowledged { at: self.now, count, kafka_commits: self.queue.transactional.commits() }
    }

    pub(super) fn judge_restore(&mut self) -> Result<(), String> {
        self.end_faults()?;
        self.slowdown = 6;
        let (source, acknowledged) = self.draw_source()?;
        let mut new = self.successor(&source, acknowledged);
        let result = new.restore(&source).and_then(|()| new.settle()).and_then(|()| {
            self.clients.orders.judge_restored(&mut new.nodes, new.now, acknowledged.at, &mut self.counters)?;
            let mut members = new.group_rows().into_iter();
            members.try_for_each(|rows| self.queue.transactional.judge_restored(&rows, acknowledged.kafka_commits))
        });
        result.map_err(|what| format!("restored on {} members: {what}\n{}", new.nodes.len(), source.describe()))?;
        if let Source::Cut(_, cut) = &source {
            self.judge_drill(&mut new, cut)?;
        }

        self.steps += new.steps;

        self.counters.add(OF_RESTORES[0], new.counters.of(OF_RESTORES[0]));
        self.counters.add(OF_RESTORES[1], (acknowledged.count > 0).into());
        self.counters.add(OF_RESTORES[2], (acknowledged.kafka_commits > 0).into());
        self.judge_replay()
    }

    /// Waits for the backups and the archive, and chooses what to restore.
    fn draw_source(&mut self) -> Result<(Source, Acknowledged), String> {
        let drawn = if self.backups.is_some() { Some(self.draw_backup()?) } else { None };
        self.judge_cuts()?;
        if let Some((file, acknowledged)) = drawn {
            let backup = BackupFile::verify(&mut Cursor::new(&file)).map_err(|error| error.to_string())?;
            return Ok((Source::Backup(Box::new(backup), file), acknowledged));
        }
        self.judge_cut_off_leader()?;
        let archiver = self.archiver.as_mut().expect("this workload has one");
        let (cut, acknowledged) = archiver.draw_cut().map_err(|error| error.to_string())?;
        Ok((Source::Cut(Box::new(archiver.archive.clone()), Box::new(cut)), acknowledged))
    }

    /// Creates the simulation of the new cluster. Its only client reads what the transactions across groups have left.
    fn successor(&mut self, source: &Source, acknowledged: Acknowledged) -> Self {
        let mut rng = self.rng.fork("successor");
        let shape = Shape {
            members: *rng.pick(&[1, 1, 3, 4]).expect("there are four"),
            plan: self.plan,
            data_groups: 0,
            awaits_data: false,
            allowed_tasks: AllowedTasks { changes: false, removes: false },
            zones: Zones::default(),
        };
        let swarm = Swarm::draw(&mut rng, &FAULTS, Nanos::from_millis(500));
        // A backup has the pause of the decisions in it. Retries until that expires would cost more than the whole seed.
        let downtime_ms = if matches!(source, Source::Backup(..)) { FREEZE_MS_MAX } else { 0 };
        let start = self.now.after(Nanos::from_millis(downtime_ms));
        let mut new = Self::new(rng.next_u64() >> 32, rng, shape, swarm, start..start);
        new.is_restored = true;
        new.stopped = true;
        // The log time continues from the old cluster's, with the error that wrong clocks have left in it.
        new.clocks = std::mem::take(&mut self.clocks);
        new.spanning = self.spanning.take().map(|clients| clients.after_restore(acknowledged.count));
        new
    }

    /// Fills each initial member's files.
    fn restore(&mut self, source: &Source) -> Result<(), String> {
        let initial_members = Vec::from_iter(self.formed.iter().map(|member| member.disk));
        for node in &self.nodes {
            let share = Share::of(&node.name, self.formed.iter().map(|member| member.name.as_str()))
                .expect("it is an initial member");
            source.import(&node.files, share).map_err(|error| error.to_string())?;
            found(&node.files, &source.origin(), share, &initial_members);
        }
        let stores = Vec::from_iter(self.group_rows().swap_remove(0).into_values());
        let has_ended =
            crate::member::transactions::have_ended(&stores) && crate::member::spanning::nothing_remains(&stores);
        self.counters.add(OF_RESTORES[0], (!has_ended).into());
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
fn found(files: &Files, origin: &Origin, share: Share, initial_members: &[NodeId]) {
    for group in [FIRST_GROUP].into_iter().chain(origin.data_groups.iter().copied().filter(|group| share.has(*group))) {
        origin.detach(group, &*files.store(group).0, Rewind::default()).unwrap();
    }
    attach(&*files.first, Configuration::of(initial_members.iter().copied())).unwrap();
    let table = initial_placement::place(&*files.first, initial_members).unwrap();
    for (group, row) in table.data_rows().filter(|(group, _)| share.has(*group)) {
        attach(&*files.store(group).0, initial_configuration(row)).unwrap();
    }
}

const FAULTS: [FaultClass; 4] =
    [FaultClass::Kill, FaultClass::PowerLoss, FaultClass::PowerLossOfAll, FaultClass::Partition];
