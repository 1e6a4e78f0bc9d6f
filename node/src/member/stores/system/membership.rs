//! The rules for adding, replacing, promoting and removing members.

use std::sync::Arc;

use triune_consensus::Configuration;
use triune_storage::Index;
use triune_transport::NodeId;

use super::op::{ConfigContext, MemberAdd, MemberAddress, MemberBind, MemberChange, MemberJoin};
use super::record::{Intent, MemberRecord};
use super::tables::{FORMER_DISKS_MAX, LEARNERS_MAX, System, VOTERS_MAX};
use crate::member::error::Refusal;
use crate::member::rng::mix;

impl System {
    /// Notes that a disk wants to come in place of `name`'s.
    ///
    /// An intent may be logged long after it was asked: its disk may be lost by then, and the next one be taken in. That one
    /// was told so and asks no more, thus it must not be pushed aside. So an intent holds only while the member's disks are
    /// those it was asked over; they are never the same again.
    ///
    /// [`Refusal::MemberNotFound`] and [`Refusal::DiskIsGone`] are for good: nothing is said before the first table is
    /// written.
    pub(crate) fn join(&mut self, join: &MemberJoin) -> Result<(), Refusal> {
        if self.members.is_empty() {
            return Err(Refusal::Unhealthy);
        }
        let record = self.members.values().find(|r| r.name == join.name).ok_or(Refusal::MemberNotFound)?;
        let is_of = |r: &MemberRecord| r.standing_disks().contains(&join.disk);
        let taken = self.members.values().any(|r| r.name != join.name && is_of(r));
        // A late copy of an old intent: a disk that was replaced never comes back.
        let former = self.members.values().any(|r| r.former_disks.contains(&join.disk));
        if taken || former || join.disk == 0 {
            return Err(Refusal::MemberNotFound);
        }
        // Votes already: the change goes to its end, or the table would lose the disk that takes over.
        if !is_of(record) && self.config.is_voter(NodeId(record.joining_disk)) {
            return Err(Refusal::StillHere { name: join.name.clone() });
        }
        if self.is_gone(join.disk) {
            return Err(Refusal::DiskIsGone);
        }
        // Nothing is there that could be replaced: such a process joins.
        if !record.is_started() {
            return Err(Refusal::NotAdded);
        }
        if !is_of(record) && record.standing_disks() != join.over {
            return Err(Refusal::Overtaken { name: join.name.clone() });
        }
        let mut next = record.clone();
        if next.disk == join.disk {
            next.peer_addr.clone_from(&join.peer_addr);
        } else if next.next_disk == join.disk {
            next.next_addr.clone_from(&join.peer_addr);
        } else {
            next.joining_disk = join.disk;
            next.joining_addr.clone_from(&join.peer_addr);
        }
        self.put_member(next);
        Ok(())
    }

    /// Adds a member that has not started. Its id comes from the command's seed, its number is the next one.
    ///
    /// Refused before the first table is written: a table that holds this member alone would keep it from ever being.
    pub(crate) fn add(&mut self, add: &MemberAdd, seed: u64) -> Result<MemberRecord, Refusal> {
        if self.members.is_empty() {
            return Err(Refusal::Unhealthy);
        }
        let taken = |addr: &str| addr == add.peer_addr;
        if self.members.values().any(|r| taken(&r.peer_addr) || r.peers().any(|(_, addr)| taken(addr))) {
            return Err(Refusal::PeerUrlExists);
        }
        if !add.name.is_empty() && self.members.values().any(|r| r.name == add.name) {
            return Err(Refusal::MemberExists);
        }
        if add.learner {
            if self.members.values().filter(|r| !r.is_to_vote()).count() >= LEARNERS_MAX {
                return Err(Refusal::TooManyLearners { max: LEARNERS_MAX });
            }
        } else {
            self.has_room_for_voter()?;
        }
        // Never 0, which names nobody in etcd's API, nor one that was ever a member's as far as is remembered.
        let is_taken = |id: u64| id == 0 || self.by_id(id).is_ok() || self.gone.values().any(|row| row.member == id);
        let mut member_id = mix(seed);
        while is_taken(member_id) {
            member_id = mix(member_id.wrapping_add(1));
        }
        let record = MemberRecord {
            name: add.name.clone(),
            ordinal: self.ordinal_max + 1,
            member_id,
            peer_addr: add.peer_addr.clone(),
            learner: true,
            promote: !add.learner,
            ..MemberRecord::default()
        };
        self.put_member(record.clone());
        Ok(record)
    }

    fn has_room_for_voter(&self) -> Result<(), Refusal> {
        let voters = self.members.values().filter(|r| r.is_to_vote()).count();
        if voters >= VOTERS_MAX { Err(Refusal::TooManyVoters { max: VOTERS_MAX }) } else { Ok(()) }
    }

    /// Takes in the process of an added member. Asked again it only renews the address.
    pub(crate) fn bind(&mut self, bind: &MemberBind) -> Result<(), Refusal> {
        if self.is_gone(bind.disk) || self.members.values().any(|r| r.former_disks.contains(&bind.disk)) {
            return Err(Refusal::DiskIsGone);
        }
        if let Some(record) = self.by_disk(NodeId(bind.disk)) {
            if record.name != bind.name {
                return Err(Refusal::MemberExists);
            }
            let record = MemberRecord { peer_addr: bind.peer_addr.clone(), ..record.clone() };
            self.put_member(record);
            return Ok(());
        }
        let waits = |r: &&MemberRecord| !r.is_started() && (r.name.is_empty() || r.name == bind.name);
        let mut waiting = self.members.values().filter(waits);
        let by_addr = waiting.clone().find(|r| r.peer_addr == bind.peer_addr);
        let found = by_addr.or_else(|| waiting.find(|r| r.name == bind.name));
        let taken = |r: &MemberRecord| r.is_started() && r.name == bind.name;
        let Some(record) = found.filter(|_| bind.disk != 0 && !bind.name.is_empty()) else {
            let exists = self.members.values().any(taken);
            return Err(if exists { Refusal::MemberExists } else { Refusal::NotAdded });
        };
        let other = |r: &MemberRecord| r.ordinal != record.ordinal;
        if self.members.values().any(|r| other(r) && r.name == bind.name) {
            return Err(Refusal::MemberExists);
        }
        if self.members.values().any(|r| other(r) && r.peers().any(|(_, addr)| addr == bind.peer_addr)) {
            return Err(Refusal::PeerUrlExists);
        }
        let mut next = record.clone();
        next.name.clone_from(&bind.name);
        next.disk = bind.disk;
        next.peer_addr.clone_from(&bind.peer_addr);
        self.put_member(next);
        Ok(())
    }

    /// Notes what is wished of a member's place. Whether it has come to pass already.
    pub(crate) fn request_change(&mut self, op: MemberChange, index: Index) -> Result<bool, Refusal> {
        let record = self.by_id(op.member)?.clone();
        match op.intent() {
            Intent::Promote => {
                if !record.learner {
                    return Err(Refusal::NotLearner);
                }
                if !record.is_started() {
                    return Err(Refusal::LearnerNotReady);
                }
                if record.intent() == Intent::Remove {
                    return Err(Refusal::MemberNotFound);
                }
                if !record.is_to_vote() {
                    self.has_room_for_voter()?;
                }
            }
            Intent::Remove => {
                let there = record.peers().any(|(node, _)| self.config.contains(node));
                if !there {
                    self.drop_member(record.ordinal, index);
                    return Ok(true);
                }
                let leaves =
                    |r: &MemberRecord| r.learner || r.intent() == Intent::Remove || r.ordinal == record.ordinal;
                if !record.learner && self.members.values().all(leaves) {
                    return Err(Refusal::NotEnoughStarted);
                }
            }
            Intent::None => return Ok(true),
        }
        self.put_member(MemberRecord { intent: op.intent, ..record });
        Ok(false)
    }

    /// An intent cannot be carried out now. Whether it was there.
    pub(crate) fn withdraw(&mut self, op: MemberChange) -> bool {
        let Ok(record) = self.by_id(op.member) else { return false };
        if record.intent() != op.intent() || op.intent() == Intent::None {
            return false;
        }
        let record = MemberRecord { intent: Intent::None.into(), ..record.clone() };
        self.put_member(record);
        true
    }

    /// Peers reach a member at another address. The member itself says where at its next start.
    pub(crate) fn set_address(&mut self, op: &MemberAddress) -> Result<(), Refusal> {
        let record = self.by_id(op.member)?.clone();
        let other = |r: &&MemberRecord| r.ordinal != record.ordinal;
        let taken = |r: &MemberRecord| r.peer_addr == op.peer_addr || r.peers().any(|(_, addr)| addr == op.peer_addr);
        if self.members.values().filter(other).any(taken) {
            return Err(Refusal::PeerUrlExists);
        }
        self.put_member(MemberRecord { peer_addr: op.peer_addr.clone(), ..record });
        Ok(())
    }

    /// A configuration took effect at `index`; `about` says which member it is about. A joining disk that is in it now,
    /// whose old disk is not, is the member's from here on.
    ///
    /// Invariant: every voter and learner of the configuration that the leader did not mean to take out is a disk the
    /// table names, whatever was logged between the leader's look at the table and this entry.
    pub(crate) fn configured(&mut self, config: Configuration, about: &ConfigContext, index: Index) {
        if about.forced_from != 0 {
            self.forced(&config, about, index);
        }
        let member = self.by_id(about.member).ok().filter(|_| about.member != 0).cloned();
        if let Some(mut record) = member {
            // It votes from here on, or the disk it comes for is out.
            let takes_over = config.is_voter(NodeId(about.disk))
                || (config.contains(NodeId(about.disk)) && !config.contains(record.node()));
            if about.removes {
                self.drop_member(record.ordinal, index);
            } else if takes_over && ![record.disk, record.joining_disk].contains(&about.disk) {
                // A later intent pushed this disk out of the table while the leader was taking it in: the later one comes
                // after it.
                record.next_disk = std::mem::replace(&mut record.joining_disk, about.disk);
                record.next_addr = std::mem::replace(&mut record.joining_addr, about.peer_addr.clone());
                self.put_member(record);
            }
        }
        let arrived: Vec<MemberRecord> = self
            .members
            .values()
            .filter(|r| r.joining_disk != 0 && config.contains(NodeId(r.joining_disk)) && !config.contains(r.node()))
            .cloned()
            .collect();
        for mut record in arrived {
            record.former_disks.push(std::mem::replace(&mut record.disk, std::mem::take(&mut record.joining_disk)));
            if record.former_disks.len() > FORMER_DISKS_MAX {
                record.former_disks.remove(0);
            }
            record.peer_addr = std::mem::take(&mut record.joining_addr);
            record.joining_disk = std::mem::take(&mut record.next_disk);
            record.joining_addr = std::mem::take(&mut record.next_addr);
            self.put_member(record);
        }
        // One that is not in the configuration yet learns, or is to.
        let moved: Vec<MemberRecord> =
            self.members.values().filter(|r| r.learner == config.is_voter(r.node())).cloned().collect();
        for mut record in moved {
            record.learner = !record.learner;
            if !record.learner {
                record.promote = false;
                if record.intent() == Intent::Promote {
                    record.intent = Intent::None.into();
                }
            }
            self.put_member(record);
        }
        self.config = Arc::new(config);
    }
}
