//! The rules for adding, replacing, promoting and removing members. They run when an entry of group 0 is applied.
//!
//! ```text
//! add ─▶ unstarted ─ bind ─▶ learner ─ promotion ─▶ voter ─ removal ─▶ gone
//!                               a lost disk: replace ─▶ the new disk is a learner beside it ─▶ it takes over
//! ```
//! A member keeps its name and its ID, but votes under the ID of its disk. Most operations here only record a request
//! in the member table. The leader then changes the configuration (`reconcile.rs`), and [`System::apply_config`]
//! completes them.
//!
//! To bind is to give an added member the disk of its process. A member that has lost its data has a new disk, which is
//! incoming (`joining_disk`) until it has replaced the old one. `next_disk` queues one more. A disk ID of 0 means none.
//! Promotions and demotions come from the leader, which chooses the voters (`placement/voters.rs`), or from an
//! operator.

use std::sync::Arc;

use triune_consensus::Configuration;
use triune_storage::Index;
use triune_transport::NodeId;

use super::op::{ConfigContext, MemberAdd, MemberAddress, MemberBind, MemberChange, MemberReplace};
use super::record::{Intent, MemberRecord};
use super::tables::{FORMER_DISKS_MAX, LEARNERS_MAX, System};
use crate::error::RequestError;
use crate::placement::{MEMBERS_MAX, VOTERS_MAX};
use crate::random::mix;

impl System {
    /// Records a request to replace a member's disk.
    ///
    /// A request can be logged late, after its disk was lost too and a newer one was accepted. The newer disk does not
    /// resend its request, so it must not be displaced. A request is therefore valid only while the member has the
    /// disks that it had when the request was made.
    ///
    /// [`RequestError::MemberNotFound`] and [`RequestError::DiskIsGone`] are permanent, so they are returned only after
    /// the first member table is written.
    pub(crate) fn request_replacement(&mut self, request: &MemberReplace) -> Result<(), RequestError> {
        if self.members.is_empty() {
            return Err(RequestError::Unhealthy);
        }
        let record = self.members.values().find(|it| it.name == request.name).ok_or(RequestError::MemberNotFound)?;
        let has_disk = |member: &MemberRecord| member.current_disks().contains(&request.disk);
        let is_repeated = has_disk(record);
        let is_taken = self.members.values().any(|it| it.name != request.name && has_disk(it));
        // The disk must be new to the cluster. One that was replaced is never accepted again, even if a late duplicate
        // of its own request names it.
        if is_taken || self.is_former(request.disk) || request.disk == 0 {
            return Err(RequestError::MemberNotFound);
        }
        // The incoming disk already votes. Its replacement must finish, or the table would lose a voter.
        if !is_repeated && self.config.is_voter(NodeId(record.joining_disk)) {
            return Err(RequestError::StillHere { name: request.name.clone() });
        }
        if self.is_gone(request.disk) {
            return Err(RequestError::DiskIsGone);
        }
        // An unstarted member has no disk to replace. Its process must join instead.
        if !record.is_started() {
            return Err(RequestError::NotAdded);
        }
        if !is_repeated && record.current_disks() != request.expected_disks {
            return Err(RequestError::Overtaken { name: request.name.clone() });
        }

        let mut next = record.clone();
        // A retried request only updates the address of its disk. Any other disk becomes the incoming one.
        if next.disk == request.disk {
            next.peer_addr.clone_from(&request.peer_addr);
        } else if next.next_disk == request.disk {
            next.next_addr.clone_from(&request.peer_addr);
        } else {
            next.joining_disk = request.disk;
            next.joining_addr.clone_from(&request.peer_addr);
        }
        self.put_member(next);
        Ok(())
    }

    /// Whether this disk was replaced by another.
    fn is_former(&self, disk: u64) -> bool {
        self.members.values().any(|member| member.former_disks.contains(&disk))
    }

    /// Adds a member that has not started. Its ID comes from the command's seed, its number is the next one.
    ///
    /// Rejected until the first member table is written, because only an empty table can be initialised.
    pub(crate) fn add(&mut self, add: &MemberAdd, seed: u64) -> Result<MemberRecord, RequestError> {
        if self.members.is_empty() {
            return Err(RequestError::Unhealthy);
        }
        if self.members.values().any(|member| member.uses_addr(&add.peer_addr)) {
            return Err(RequestError::PeerUrlExists);
        }
        if !add.name.is_empty() && self.members.values().any(|member| member.name == add.name) {
            return Err(RequestError::MemberExists);
        }

        if self.members.len() >= MEMBERS_MAX {
            return Err(RequestError::Invalid(format!("a cluster has at most {MEMBERS_MAX} members").into()));
        }
        if add.learner && self.members.values().filter(|member| member.stays_learner).count() >= LEARNERS_MAX {
            return Err(RequestError::TooManyLearners { max: LEARNERS_MAX });
        }

        // Skip 0, which means "no member" in etcd's API, and the IDs of current and remembered members.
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
            stays_learner: add.learner,
            ..MemberRecord::default()
        };
        self.put_member(record.clone());
        Ok(record)
    }

    fn can_add_voter(&self) -> Result<(), RequestError> {
        let voters = self.members.values().filter(|member| member.is_to_vote()).count();
        if voters >= VOTERS_MAX { Err(RequestError::TooManyVoters { max: VOTERS_MAX }) } else { Ok(()) }
    }

    /// Binds an added member to the name and disk of its process. A retried request only updates the address.
    pub(crate) fn bind(&mut self, bind: &MemberBind) -> Result<(), RequestError> {
        if self.is_gone(bind.disk) || self.is_former(bind.disk) {
            return Err(RequestError::DiskIsGone);
        }
        if let Some(record) = self.by_disk(NodeId(bind.disk)) {
            if record.name != bind.name {
                return Err(RequestError::MemberExists);
            }
            let record = MemberRecord { peer_addr: bind.peer_addr.clone(), ..record.clone() };
            self.put_member(record);
            return Ok(());
        }

        // An added member matches by its peer address, or else by its name. One that was added under another name never
        // does.
        let waits =
            |member: &&MemberRecord| !member.is_started() && (member.name.is_empty() || member.name == bind.name);
        let mut waiting = self.members.values().filter(waits);
        let by_addr = waiting.clone().find(|member| member.peer_addr == bind.peer_addr);
        let found = by_addr.or_else(|| waiting.find(|member| member.name == bind.name));
        let is_valid = bind.disk != 0 && !bind.name.is_empty();
        let Some(record) = found.filter(|_| is_valid) else {
            let exists = self.members.values().any(|member| member.is_started() && member.name == bind.name);
            return Err(if exists { RequestError::MemberExists } else { RequestError::NotAdded });
        };
        let other = |member: &MemberRecord| member.ordinal != record.ordinal;
        if self.members.values().any(|member| other(member) && member.name == bind.name) {
            return Err(RequestError::MemberExists);
        }
        if self.members.values().any(|member| other(member) && member.peers().any(|(_, addr)| addr == bind.peer_addr)) {
            return Err(RequestError::PeerUrlExists);
        }

        let mut next = record.clone();
        next.name.clone_from(&bind.name);
        next.disk = bind.disk;
        next.peer_addr.clone_from(&bind.peer_addr);
        self.put_member(next);
        Ok(())
    }

    /// Records a request to promote, demote or remove a member. Returns whether it is already complete.
    pub(crate) fn request_change(&mut self, op: MemberChange, index: Index) -> Result<bool, RequestError> {
        let record = self.by_id(op.member)?.clone();
        match op.intent() {
            Intent::Promote => {
                if !record.learner {
                    return Err(RequestError::NotLearner);
                }
                if !record.is_started() {
                    return Err(RequestError::LearnerNotReady);
                }
                if record.intent() == Intent::Remove {
                    return Err(RequestError::MemberNotFound);
                }
                // An operator's request joins the one that is pending, which may be a swap.
                if record.intent() == Intent::Promote {
                    return Ok(false);
                }
                if !self.by_id(op.replaces).is_ok_and(|old| !old.learner) {
                    self.can_add_voter()?;
                }
            }
            Intent::Remove => {
                // A member that no group has a replica on, such as one that never started, is removed immediately.
                let is_needed =
                    record.peers().any(|(node, _)| self.config.contains(node) || self.placement.names(node));
                // A member that was just demoted is in no configuration for a moment, but may vote in other groups.
                if !is_needed && record.addrs.is_none() {
                    self.drop_member(record.ordinal, index);
                    return Ok(true);
                }
                // The last voter must stay.
                let leaves = |member: &MemberRecord| {
                    member.learner || member.intent() == Intent::Remove || member.ordinal == record.ordinal
                };
                if !record.learner && self.members.values().all(leaves) {
                    return Err(RequestError::NotEnoughStarted);
                }
                // The member that the client called checks more, but it may not know of a concurrent removal.
                let stays = |member: &&MemberRecord| {
                    let may_vote = member.is_started() && !member.stays_learner;
                    may_vote && !member.is_leaving() && member.ordinal != record.ordinal
                };
                let staying = self.members.values().filter(stays).count();
                if !record.is_leaving() && self.placement.data_rows().any(|(_, row)| row.target().count() > staying) {
                    return Err(RequestError::Invalid("too few members would remain for the data groups".into()));
                }
            }
            // Only the leader requests this. If the table has changed since, it chooses again.
            Intent::Demote if !record.learner && record.intent() == Intent::None => {}
            Intent::Demote | Intent::None => return Ok(true),
        }
        self.put_member(MemberRecord { intent: op.intent, replaces: op.replaces, ..record });
        Ok(false)
    }

    /// Cancels a pending promotion or removal. Returns whether it was pending.
    pub(crate) fn withdraw(&mut self, op: MemberChange) -> bool {
        let Ok(record) = self.by_id(op.member) else { return false };
        if record.intent() != op.intent() || op.intent() == Intent::None {
            return false;
        }
        let record = MemberRecord { intent: Intent::None.into(), replaces: 0, ..record.clone() };
        self.put_member(record);
        true
    }

    /// Changes a member's peer address. At its next start, the member overwrites it with its own setting.
    pub(crate) fn set_address(&mut self, op: &MemberAddress) -> Result<(), RequestError> {
        let record = self.by_id(op.member)?.clone();
        if self.members.values().any(|member| member.ordinal != record.ordinal && member.uses_addr(&op.peer_addr)) {
            return Err(RequestError::PeerUrlExists);
        }
        self.put_member(MemberRecord { peer_addr: op.peer_addr.clone(), ..record });
        Ok(())
    }

    /// Updates the table for the configuration that took effect at `index`; `about` identifies the member. A
    /// replacement is complete when the configuration has the new disk but not the old one.
    ///
    /// Invariant: the table lists every disk of the configuration, except those that the leader is removing. This holds
    /// even if the table changed after the leader proposed the entry.
    pub(crate) fn apply_config(&mut self, config: Configuration, about: &ConfigContext, index: Index) {
        // Only the entry that `triune recover` writes has this set.
        if about.forced_from != 0 {
            self.apply_forced_recovery(&config, about, index);
        }
        if about.member != 0
            && let Ok(mut record) = self.by_id(about.member).cloned()
        {
            // The incoming disk now votes, or the disk that it replaces has been removed.
            let takes_over = config.is_voter(NodeId(about.disk))
                || (config.contains(NodeId(about.disk)) && !config.contains(record.node()));
            if about.removes {
                self.drop_member(record.ordinal, index);
            } else if takes_over && ![record.disk, record.joining_disk].contains(&about.disk) {
                // A newer request displaced this disk while the leader was adding it. Queue the newer disk behind it.
                record.next_disk = std::mem::replace(&mut record.joining_disk, about.disk);
                record.next_addr = std::mem::replace(&mut record.joining_addr, about.peer_addr.clone());
                self.put_member(record);
            }
        }
        self.complete_replacements(&config);
        self.follow_votes(&config);
        self.config = Arc::new(config);
    }

    /// Makes each incoming disk its member's own, if `config` has it in place of the old one.
    fn complete_replacements(&mut self, config: &Configuration) {
        let arrived: Vec<MemberRecord> = self
            .members
            .values()
            .filter(|member| {
                member.joining_disk != 0
                    && config.contains(NodeId(member.joining_disk))
                    && !config.contains(member.node())
            })
            .cloned()
            .collect();
        for mut record in arrived {
            record.former_disks.push(record.disk);
            if record.former_disks.len() > FORMER_DISKS_MAX {
                record.former_disks.remove(0);
            }
            record.disk = record.joining_disk;
            record.peer_addr = std::mem::take(&mut record.joining_addr);
            record.joining_disk = std::mem::take(&mut record.next_disk);
            record.joining_addr = std::mem::take(&mut record.next_addr);
            self.put_member(record);
        }
    }

    /// Records who votes in `config`, and completes the requests that this fulfils. A member outside it counts as a
    /// learner.
    fn follow_votes(&mut self, config: &Configuration) {
        // These records say `learner` of a voter, or the reverse.
        let outdated: Vec<MemberRecord> =
            self.members.values().filter(|member| member.learner == config.is_voter(member.node())).cloned().collect();
        for mut record in outdated {
            record.learner = !record.learner;
            if !record.learner {
                record.stays_learner = false;
                record.replaces = 0;
                if record.intent() == Intent::Promote {
                    record.intent = Intent::None.into();
                }
            } else if record.intent() == Intent::Demote {
                record.intent = Intent::None.into();
            }
            self.put_member(record);
        }
    }
}
