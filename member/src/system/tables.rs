//! The system tables in memory, and their rows in group 0's state file. [`System`] lists the rows.
//!
//! Every change here also marks its row as dirty for the next flush. The rules for changing the members are in
//! `membership.rs`, and those for the placement table in `placement.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_consensus::Configuration;
use triune_storage::{Index, StoreBatch, StoreView};
use triune_transport::{GroupId, NodeId};

use super::op::{AlarmOp, ConfigContext, MemberUpdate};
use super::record::{MemberRecord, RemovedRow};
use crate::error::{RequestError, StateError};
use crate::format::applied_state::{APPLIED_STATE_KEY, AppliedState, META_TABLE, RECIPIENTS_KEY};
use crate::placement::{Placement, Row, Throttle};
use crate::random::mix;
use crate::store::status::AlarmKind;

/// The member table in this store, by ordinal.
///
/// # Errors
/// When a row cannot be read.
pub(crate) fn member_table(view: &dyn StoreView) -> Result<Vec<MemberRecord>, StateError> {
    Ok(System::read(view)?.members.into_values().collect())
}

/// The system tables in memory, and which of their rows the next flush must carry.
///
/// | row | value |
/// |---|---|
/// | `member/` ordinal u32 be | [`MemberRecord`] |
/// | `protocols` | the value of `--protocol` in UTF-8; absent until the cluster has formed |
/// | `alarm/` member id u64 be, kind u8 | empty |
/// | `name` | the cluster's name in UTF-8; absent if it has none |
/// | `parent` | the ID of the cluster that this one was restored from, u64 be; absent if there is none |
/// | `recipients` | the public keys of the archive in UTF-8; absent if it is not encrypted |
/// | `pace` | [`Throttle`]; absent: the default |
/// | `place/` group u32 be | the group's [`Row`] of the placement table |
/// | `ordinal` | the greatest ordinal ever given, u32 be |
/// | `gone/` log index u64 be | `RemovedRow` of the member whose removal took effect there, the last 256 |
///
/// Everything here changes by applied entries alone, and is equal on every member at equal index.
#[derive(Clone, Debug, Default)]
pub struct System {
    /// A copy of group 0's configuration. It is stored in the group's applied state.
    pub(crate) config: Arc<Configuration>,
    /// The member table, by ordinal.
    pub(crate) members: BTreeMap<u32, MemberRecord>,
    /// The active alarms, each with the ID of the member that raised it.
    pub(crate) alarms: BTreeSet<(u64, AlarmKind)>,
    /// The members removed last, by the index of their removal.
    pub(crate) gone: BTreeMap<u64, RemovedRow>,
    /// The greatest ordinal ever given.
    pub(super) ordinal_max: u32,
    /// The value of `--protocol`; empty before bootstrap.
    pub(crate) protocols: String,
    /// The cluster's name. It is empty until an operator sets it.
    pub(super) name: String,
    /// The cluster that this one was restored from, or 0.
    pub(crate) parent: u64,
    /// The public keys to which the archive is encrypted. Empty if there are none.
    pub(crate) recipients: String,
    /// The placement table. It is the same `Arc` for as long as the table does not change.
    pub(crate) placement: Arc<Placement>,
    /// The last entry that has recovered a data group. It is not stored, and matters only while that entry is applied.
    pub(crate) recovered: Option<(Index, GroupId)>,
    /// The rows that have changed since the last flush. `None` deletes one.
    pub(super) dirty: BTreeMap<Bytes, Option<Bytes>>,
}

impl System {
    /// Reads the tables. An empty store gives empty tables.
    pub(crate) fn read(view: &dyn StoreView) -> Result<Self, StateError> {
        let mut system = Self { config: AppliedState::read(view)?.unwrap_or_default().config, ..Self::default() };
        let mut corruption = None;
        view.scan(META_TABLE, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
            if key != APPLIED_STATE_KEY {
                corruption = system.load_row(key, value).err();
            }
            corruption.is_none()
        })?;
        if let Some(error) = corruption {
            return Err(error);
        }
        if let Some((ordinal, _)) = system.members.last_key_value() {
            system.ordinal_max = system.ordinal_max.max(*ordinal);
        }
        Ok(system)
    }

    fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), StateError> {
        let corrupt = || StateError::Corrupt { key: key.to_vec() };
        if let Some(ordinal) = suffix(key, MEMBER_PREFIX) {
            self.members.insert(u32::from_be_bytes(ordinal), MemberRecord::decode(value).map_err(|_| corrupt())?);
        } else if let Some([member @ .., kind]) = suffix::<9>(key, ALARM_PREFIX) {
            self.alarms.insert((u64::from_be_bytes(member), alarm_of(kind.into()).ok_or_else(corrupt)?));
        } else if let Some(index) = suffix(key, GONE_PREFIX) {
            self.gone.insert(u64::from_be_bytes(index), RemovedRow::decode(value).map_err(|_| corrupt())?);
        } else if let Some(group) = suffix(key, PLACEMENT_PREFIX) {
            let row = Row::decode(value).map_err(|_| corrupt())?;
            Arc::make_mut(&mut self.placement).rows.insert(GroupId(u32::from_be_bytes(group)), row);
        } else if key == THROTTLE_KEY {
            Arc::make_mut(&mut self.placement).throttle = Throttle::decode(value).map_err(|_| corrupt())?;
        } else if key == ORDINAL_KEY {
            self.ordinal_max = u32::from_be_bytes(value.try_into().map_err(|_| corrupt())?);
        } else if key == PARENT_KEY {
            self.parent = u64::from_be_bytes(value.try_into().map_err(|_| corrupt())?);
        } else if key == NAME_KEY {
            str::from_utf8(value).map_err(|_| corrupt())?.clone_into(&mut self.name);
        } else if key == RECIPIENTS_KEY {
            str::from_utf8(value).map_err(|_| corrupt())?.clone_into(&mut self.recipients);
        } else if key == PROTOCOLS_KEY {
            str::from_utf8(value).map_err(|_| corrupt())?.clone_into(&mut self.protocols);
        } else {
            return Err(corrupt());
        }
        Ok(())
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        batch.ops.extend(std::mem::take(&mut self.dirty).into_iter().map(|(key, row)| (META_TABLE, key, row)));
    }

    /// The record of the member whose disk this is.
    pub(crate) fn by_disk(&self, node: NodeId) -> Option<&MemberRecord> {
        self.members.values().find(|record| record.is_started() && record.disk == node.0)
    }

    pub(super) fn by_id(&self, member: u64) -> Result<&MemberRecord, RequestError> {
        self.members.values().find(|record| record.member_id == member).ok_or(RequestError::MemberNotFound)
    }

    /// Whether a disk belonged to a member that was removed.
    pub(super) fn is_gone(&self, disk: u64) -> bool {
        self.gone.values().any(|row| row.disks.contains(&disk))
    }

    /// Writes the initial member table unless one exists. Returns whether it did.
    pub(crate) fn form(&mut self, members: Vec<MemberRecord>) -> bool {
        if !self.members.is_empty() {
            return false;
        }
        // A member that joined later replays the log without knowing the initial configuration.
        self.config = Arc::new(Configuration::of(members.iter().map(MemberRecord::node)));
        for record in members {
            self.put_member(record);
        }
        true
    }

    pub(super) fn set_protocols(&mut self, protocols: String) {
        self.dirty.insert(Bytes::from_static(PROTOCOLS_KEY), Some(protocols.clone().into()));
        self.protocols = protocols;
    }

    pub(super) fn set_name(&mut self, name: String) {
        self.dirty.insert(Bytes::from_static(NAME_KEY), (!name.is_empty()).then(|| name.clone().into()));
        self.name = name;
    }

    pub(super) fn set_recipients(&mut self, keys: String) {
        self.dirty.insert(Bytes::from_static(RECIPIENTS_KEY), (!keys.is_empty()).then(|| keys.clone().into()));
        self.recipients = keys;
    }

    /// Records a member's version and addresses. Returns whether they changed.
    pub(crate) fn update(&mut self, update: &MemberUpdate) -> bool {
        let Some(record) = self.by_disk(NodeId(update.disk)) else { return false };
        let mut next = record.clone();
        next.version.clone_from(&update.version);
        next.peer_addr.clone_from(&update.peer_addr);
        next.client_urls.clone_from(&update.client_urls);
        next.addrs.clone_from(&update.addrs);
        next.version_max = update.version_max;
        let changed = next != *record;
        if changed {
            self.put_member(next);
        }
        changed
    }

    /// Applies the configuration entry of `triune recover`, which makes one member, the survivor, a cluster of its own.
    /// It is the only voter of `config`, under a new disk ID. `about` has its name and its previous disk ID.
    pub(super) fn apply_forced_recovery(&mut self, config: &Configuration, about: &ConfigContext, index: Index) {
        let Some(node) = config.voters.first() else { return };
        let is_survivor = |record: &&MemberRecord| record.all_disks().any(|disk| disk == about.forced_from);
        let by_name = || self.members.values().find(|record| record.name == about.forced_name);
        let mut record = match self.members.values().find(is_survivor).or_else(by_name) {
            Some(record) => record.clone(),
            // The survivor had been removed from its old cluster.
            None => MemberRecord {
                name: about.forced_name.clone(),
                ordinal: self.ordinal_max + 1,
                member_id: mix(node.0).max(1),
                ..MemberRecord::default()
            },
        };

        // All other members are removed. Their disks are remembered, so that they are never accepted again.
        let mut others = std::mem::take(&mut self.members);
        if let Some(own) = others.remove(&record.ordinal) {
            self.members.insert(own.ordinal, own);
        }
        for ordinal in others.keys() {
            self.dirty.insert(member_key(*ordinal), None);
        }
        let disks = others.values().flat_map(MemberRecord::all_disks).collect();
        let row = RemovedRow { disks, ..RemovedRow::default() };
        self.dirty.insert(gone_key(index.0), Some(row.encode_to_vec().into()));
        self.gone.insert(index.0, row);
        // Their alarms are cleared too.
        let orphans = self.alarms.iter().copied().filter(|(member, _)| *member != record.member_id);
        for (member, kind) in orphans.collect::<Vec<_>>() {
            self.alarms.remove(&(member, kind));
            self.dirty.insert(alarm_key(member, kind), None);
        }

        record.former_disks = record.all_disks().filter(|disk| *disk != node.0).collect();
        record.former_disks.dedup();
        let excess = record.former_disks.len().saturating_sub(FORMER_DISKS_MAX);
        record.former_disks.drain(..excess);
        // The survivor keeps its name, IDs and addresses. It becomes a voter without any pending change.
        let MemberRecord { name, ordinal, member_id, version, peer_addr, client_urls, former_disks, .. } = record;
        let disk = node.0;
        let known = MemberRecord { name, ordinal, disk, member_id, version, peer_addr, client_urls, ..<_>::default() };
        self.put_member(MemberRecord { former_disks, ..known });

        // `triune recover` has made the survivor the only voter in the log of group 0. For a data group, the row tells
        // the member to do that when it opens the group.
        for (group, row) in self.placement.rows.clone() {
            self.put_row(group, row.recovered_on(disk, index.0));
        }
    }

    /// Raises or clears alarms, and returns the affected ones.
    pub(crate) fn alarm(&mut self, op: AlarmOp) -> Vec<(u64, AlarmKind)> {
        let kind = alarm_of(op.alarm);
        if !op.clear {
            let Some(kind) = kind else { return Vec::new() };
            if self.alarms.insert((op.member, kind)) {
                self.dirty.insert(alarm_key(op.member, kind), Some(Bytes::new()));
            }
            return vec![(op.member, kind)];
        }
        let concerned = self.alarms_of(op.member, kind);
        for (member, kind) in &concerned {
            self.alarms.remove(&(*member, *kind));
            self.dirty.insert(alarm_key(*member, *kind), None);
        }
        concerned
    }

    /// Filters the alarms by member (0 for any) and by kind (`None` for any).
    pub(crate) fn alarms_of(&self, member: u64, kind: Option<AlarmKind>) -> Vec<(u64, AlarmKind)> {
        // NOSPACE selects the quota's alarm too, which clients see under that name.
        let selects = |kind, found| kind == found || (kind, found) == (AlarmKind::NoSpace, AlarmKind::Quota);
        let concerns =
            |(m, k): &&(u64, AlarmKind)| (member == 0 || *m == member) && kind.is_none_or(|kind| selects(kind, *k));
        self.alarms.iter().filter(concerns).copied().collect()
    }

    /// Whether an alarm of this kind is on anywhere.
    pub(crate) fn is_alarmed(&self, kind: AlarmKind) -> bool {
        self.alarms.iter().any(|(_, k)| *k == kind)
    }

    /// The ordinals of the last five removed members, newest first. Five are enough to replace all voters.
    pub(super) fn removed_ordinals(&self) -> Vec<u32> {
        self.gone.values().rev().map(|row| row.ordinal).filter(|ordinal| *ordinal != 0).take(5).collect()
    }

    /// Moves a member to the list of removed members.
    pub(super) fn drop_member(&mut self, ordinal: u32, index: Index) {
        let Some(record) = self.members.remove(&ordinal) else { return };
        self.dirty.insert(member_key(ordinal), None);
        let disks = record.all_disks().collect();
        let row = RemovedRow { member: record.member_id, disks, peer_addr: record.peer_addr, ordinal };
        self.dirty.insert(gone_key(index.0), Some(row.encode_to_vec().into()));
        self.gone.insert(index.0, row);
        while self.gone.len() > GONE_MAX
            && let Some((oldest, _)) = self.gone.pop_first()
        {
            self.dirty.insert(gone_key(oldest), None);
        }
    }

    pub(super) fn put_member(&mut self, record: MemberRecord) {
        if record.ordinal > self.ordinal_max {
            self.ordinal_max = record.ordinal;
            let ordinal = Bytes::copy_from_slice(&record.ordinal.to_be_bytes());
            self.dirty.insert(Bytes::from_static(ORDINAL_KEY), Some(ordinal));
        }
        self.dirty.insert(member_key(record.ordinal), Some(record.encode_to_vec().into()));
        self.members.insert(record.ordinal, record);
    }
}

/// The number of an alarm's kind in rows and commands.
pub(crate) const fn alarm_number(kind: AlarmKind) -> u32 {
    match kind {
        AlarmKind::NoSpace => 1,
        AlarmKind::Corrupt => 2,
        AlarmKind::Quota => 16,
    }
}

const fn alarm_of(number: u32) -> Option<AlarmKind> {
    match number {
        1 => Some(AlarmKind::NoSpace),
        2 => Some(AlarmKind::Corrupt),
        16 => Some(AlarmKind::Quota),
        _ => None,
    }
}

/// Returns the rest of `key`, if that consists of `prefix` and exactly `N` more bytes.
fn suffix<const N: usize>(key: &[u8], prefix: &[u8]) -> Option<[u8; N]> {
    key.strip_prefix(prefix)?.try_into().ok()
}

pub(super) fn member_key(ordinal: u32) -> Bytes {
    [MEMBER_PREFIX, &ordinal.to_be_bytes()].concat().into()
}

fn alarm_key(member: u64, kind: AlarmKind) -> Bytes {
    let number = u8::try_from(alarm_number(kind)).unwrap_or(0);
    [ALARM_PREFIX, &member.to_be_bytes(), &[number]].concat().into()
}

fn gone_key(index: u64) -> Bytes {
    [GONE_PREFIX, &index.to_be_bytes()].concat().into()
}

/// The maximum number of members that were added as learners. etcd's default is 1.
pub(crate) const LEARNERS_MAX: usize = 27;
/// How many removed members are remembered. If one of them reconnects, it is instructed to stop. Older ones are
/// ignored.
pub(crate) const GONE_MAX: usize = 256;
/// The number of replaced disks remembered per member.
pub(super) const FORMER_DISKS_MAX: usize = 16;
const ORDINAL_KEY: &[u8] = b"ordinal";
pub(super) const PARENT_KEY: &[u8] = b"parent";
const NAME_KEY: &[u8] = b"name";
pub(super) const THROTTLE_KEY: &[u8] = b"pace";
pub(super) const PLACEMENT_PREFIX: &[u8] = b"place/";
const GONE_PREFIX: &[u8] = b"gone/";
const PROTOCOLS_KEY: &[u8] = b"protocols";
const MEMBER_PREFIX: &[u8] = b"member/";
const ALARM_PREFIX: &[u8] = b"alarm/";
