//! Corrupts the log or a state file of a stopped member. The clients' checkers notice a lost write.
//!
//! The state files here have no bytes. The host moves a corrupt one aside, so the member sees either an empty file or,
//! if an older copy was put back, an outdated one.

use triune_member::api::StoreFile;
use triune_sim::SimDisk;
use triune_storage::{Disk as _, OpenMode};
use triune_transport::Nanos;

use super::Simulation;
use crate::member::files::Files;
use crate::member::node::Node;

/// Events that must occur over many seeds.
pub const OF_CORRUPTION: [&str; 5] =
    ["state file lost", "state file rolled back", "state repaired", "corrupt log retired", "corrupt log kept"];

impl Simulation {
    /// Lets a bare majority acknowledge writes, and stops it. One of its members then starts with a corrupt file
    /// together with the lagging ones, and the intact ones follow only after the time for an election.
    pub(super) fn corrupt_one_file(&mut self, all: &[usize]) -> Result<(), String> {
        self.await_repairs()?;
        let mut voters = self.voters();
        if voters.len() < 3 || !self.groups_are_whole() {
            return Ok(());
        }
        self.rng.shuffle(&mut voters);
        let voters = Vec::from_iter(voters.iter().filter_map(|id| self.nodes.iter().position(|node| node.id == *id)));
        let (majority, lagging) = voters.split_at(voters.len() / 2 + 1);
        let harmed = majority[0];
        let older_log = SimDisk::from_image(self.nodes[harmed].disk.snapshot(), &self.rng);
        for n in lagging {
            self.stop(*n, false);
        }
        let puts = self.puts;
        self.expect("a bare majority takes writes", Nanos::from_secs(30), |w| Ok(w.puts > puts + 3))?;
        for n in majority {
            self.stop(*n, false);
        }
        if self.rng.coin() {
            self.corrupt_state(harmed);
        } else {
            let foreign_log = self.nodes[lagging[0]].disk.clone();
            self.corrupt_log(harmed, &older_log, &foreign_log)?;
        }

        for n in lagging.iter().chain([&harmed]) {
            self.start(*n)?;
        }
        let end = self.now.after(Nanos::from_secs(4));
        while self.now < end {
            self.turn()?;
        }
        for n in &majority[1..] {
            self.start(*n)?;
        }
        self.expect("all serve after a corruption", Nanos::from_secs(60), |w| w.each_answers(all))?;
        self.await_repairs()
    }

    pub(super) fn corrupt_state(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let file = if self.rng.coin() { StoreFile::First } else { StoreFile::Shared };
        if self.rng.coin() {
            self.counters.hit("state file lost");
            node.files.replace(file, Files::default());
        } else {
            self.counters.hit("state file rolled back");
            node.files.replace(file, std::mem::take(&mut node.older_files));
        }
        node.is_state_corrupt = true;
    }

    /// Records completed repairs, and occasionally copies a member's files.
    pub(super) fn review_state_files(&mut self) {
        for node in &mut self.nodes {
            if node.is_state_corrupt && has_all_state(node) {
                node.is_state_corrupt = false;
                // A new disk counts as lost until it has replaced the old one as a voter.
                if node.drawn_as == node.id {
                    self.chaos.repaired(node.id);
                }
                self.counters.hit("state repaired");
            }
            if self.bit_rot.is_repaired() && self.rng.below(8) == 0 {
                node.older_files = node.files.copy();
            }
        }
    }

    pub(super) fn await_repairs(&mut self) -> Result<(), String> {
        self.expect("all files are repaired", Nanos::from_secs(60), |w| {
            let is_whole = |node: &Node| node.gone || (!node.is_state_corrupt && node.drawn_as == node.id);
            Ok(w.bit_rot.is_repaired() && w.nodes.iter().all(is_whole))
        })
    }

    /// Corrupts a segment, most often the newest. Like the host, it abandons the disk if the log may have lost a vote.
    fn corrupt_log(&mut self, n: usize, older: &SimDisk, foreign: &SimDisk) -> Result<(), String> {
        let disk = self.nodes[n].disk.clone();
        let paths = segments(&disk);
        let path = if self.rng.below(4) > 0 { paths.last() } else { self.rng.pick(&paths) }.unwrap();
        let mut bytes = read(&disk, path);
        let at = self.rng.index(bytes.iter().rposition(|byte| *byte != 0).unwrap()).unwrap();
        match self.rng.below(6) {
            0 => bytes.truncate(at),
            1 => bytes[at..].fill(0),
            2 => bytes[at] ^= 1,
            3 => bytes = read(older, path),
            4 => bytes = read(foreign, path),
            _ => bytes.clear(),
        }
        // A failure that an earlier fault has armed must not hit these writes.
        let disk = SimDisk::from_image(disk.snapshot(), &self.rng);
        disk.remove(path).unwrap();
        if !bytes.is_empty() {
            let file = disk.open(path, OpenMode::Create).unwrap();
            file.write_at(0, &bytes).unwrap();
            file.sync().unwrap();
        }
        self.nodes[n].disk = disk;
        self.nodes[n].is_log_corrupt = true;
        if self.nodes[n].open_log()?.1.is_doubtful() {
            self.counters.hit("corrupt log retired");
            self.replace_disk(n);
        } else {
            self.counters.hit("corrupt log kept");
        }
        Ok(())
    }
}

/// Whether the member runs all its replicas, and none of them waits for a snapshot.
fn has_all_state(node: &Node) -> bool {
    let Some(member) = &node.member else { return false };
    let data_groups = member.placement().data_rows().filter(|(_, row)| row.names(node.id)).count();
    let intact = member.views().filter(|(_, view)| view.applied >= view.base.index && view.leader.is_some());
    intact.count() == 1 + data_groups
}

fn segments(disk: &SimDisk) -> Vec<String> {
    disk.list("wal").unwrap().iter().filter(|name| name.ends_with(".seg")).map(|name| format!("wal/{name}")).collect()
}

/// Returns no bytes if the file is missing.
fn read(disk: &SimDisk, path: &str) -> Vec<u8> {
    let Ok(file) = disk.open(path, OpenMode::Read) else { return Vec::new() };
    file.read_bytes_at(0, file.len().unwrap() as usize).unwrap().into()
}
