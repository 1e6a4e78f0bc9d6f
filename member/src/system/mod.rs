//! The system tables as a store of group 0: the members, the alarms, the placement of the groups and the cluster's name.
//!
//! The frontend turns administrative calls into the operations of `op`. This file applies them to the tables
//! ([`System`]), and serves reads. A promotion or removal is only requested here. The leader then changes the consensus
//! configuration (`reconcile`), and the client gets its response when that is applied.
//!
//! This store adds each result to the group's hash chain, so that diverging members have different digests.

mod authorize;
pub(crate) mod bootstrap;
pub mod initial_placement;
mod membership;
pub mod op;
mod placement;
pub(crate) mod reconcile;
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports `FormedMember`"))]
pub(crate) mod record;
#[cfg(test)]
mod replacements;
mod tables;
#[cfg(test)]
mod tests;
mod user_store;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use prost::Message as _;
use triune_consensus::Configuration;
use triune_storage::{Index, OrderedStore, StoreBatch};

use crate::error::{RequestError, StateError};
use crate::format::applied_state::META_TABLE;
use crate::ids::Ticket;
use crate::random::mix;
use crate::store::list::StoreList;
use crate::store::status::{AlarmKind, Status};
use crate::store::{
    Branch, Context, Deferrable, Engine, Failure, Notice, Origin, Outcome, Properties, Rng, Setup, Step,
};
use crate::users::Account;
use crate::version::ClusterVersion;
pub use op::Op;
use op::{ConfigContext, MemberChange};
pub use record::{ClientAddrs, MemberRecord, is_spare};
pub(crate) use record::{FormedMember, Intent, first_records};
pub use tables::System;
pub(crate) use tables::{alarm_number, member_table};
pub use user_store::{UserEvent, UserQuery, UserReply, UserStore};

impl Default for StoreList {
    fn default() -> Self {
        Self::empty().with::<SystemStore>(()).with::<UserStore>(()).with::<crate::store::Plain>(())
    }
}

/// A read of the system tables.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "as the calls of the same names")]
pub enum Query {
    MemberList,
    RemovedOrdinals,
    Versions,
    Alarms { member: u64, alarm: Option<AlarmKind> },
}

/// The result of an operation or a query.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum MembershipReply {
    /// The operation is applied, and has no result.
    Done,
    /// All members, by ordinal.
    MemberList(Vec<MemberRecord>),
    /// The ordinals of the last few members that were removed, newest first.
    Ordinals(Vec<u32>),
    /// The cluster version, and all members by ordinal.
    Versions { cluster: ClusterVersion, members: Vec<MemberRecord> },
    /// The new member, which has no disk yet, and all members including it.
    MemberAdd { member: Box<MemberRecord>, members: Vec<MemberRecord> },
    /// The alarms that were listed, raised or cleared, each with its member ID.
    Alarms(Vec<(u64, AlarmKind)>),
}

/// The store of the system tables. Every member has it.
#[derive(Debug)]
pub struct SystemStore {
    pub(crate) tables: System,
    /// Increases whenever the member table may have changed. It is local to this member.
    pub(crate) version: u64,
    cluster_version: ClusterVersion,
    /// Promotions and removals whose clients wait until the configuration has changed.
    waiting_changes: Vec<(Ticket, MemberChange)>,
}

impl Engine for SystemStore {
    type Op = Op;
    type Query = Query;
    type Reply = MembershipReply;
    type Input = Infallible;
    type Event = Infallible;
    type Settings = ();
    type Stored = System;

    // The system tables share this table with the group's applied state.
    const PROPERTIES: Properties = Properties { in_every_group: false, ..Properties::new(&[META_TABLE]) };

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<System, StateError> {
        System::read(&*rows.view()?)
    }

    fn new(tables: System, (): &(), _: &Setup) -> Self {
        Self { tables, version: 0, cluster_version: ClusterVersion::OLDEST, waiting_changes: Vec::new() }
    }

    fn install(&mut self, _: &mut Context<Self>, tables: System) {
        self.tables = tables;
        self.version += 1;
    }

    fn execute(&mut self, _: &mut Context<Self>, _: &Origin, _: Op, _: Branch) -> Outcome<MembershipReply> {
        unreachable!("`check` rejects every operation")
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, query: Query) -> Deferrable<MembershipReply> {
        match query {
            // The first leader has not written the table yet.
            Query::MemberList | Query::Versions if self.tables.members.is_empty() => {
                Err(RequestError::Unhealthy.into())
            }
            Query::MemberList => Ok(Some(MembershipReply::MemberList(self.members()))),
            Query::Versions => {
                Ok(Some(MembershipReply::Versions { cluster: self.cluster_version, members: self.members() }))
            }
            Query::RemovedOrdinals => Ok(Some(MembershipReply::Ordinals(self.tables.removed_ordinals()))),
            Query::Alarms { member, alarm } => Ok(Some(MembershipReply::Alarms(self.tables.alarms_of(member, alarm)))),
        }
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        self.tables.take_rows(batch);
    }

    /// Always 0, because the results go into the group's chain instead.
    fn digest(&self) -> u64 {
        0
    }

    fn admit(op: &mut Op, (): &(), _: &mut Rng) -> Result<(), RequestError> {
        let is_plain = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        match op {
            Op::SetName(name) if name.len() > NAME_BYTES_MAX || !is_plain(name) => Err(RequestError::Invalid(
                format!("a cluster's name has at most {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'").into(),
            )),
            _ => Ok(()),
        }
    }

    /// Admits every read, because an operator needs the members and the alarms while CORRUPT is active.
    fn admit_query(_: &Query, (): &(), _corrupt: bool) -> Result<(), RequestError> {
        Ok(())
    }

    fn may_read(&self, _: &Account, query: &Query) -> bool {
        matches!(query, Query::MemberList | Query::Alarms { .. })
    }

    fn apply(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Op) -> Outcome<MembershipReply> {
        self.apply_op(cx, origin, op)
    }

    fn check(&self, _: &Origin, _: &Op, _: Branch) -> Result<(), Failure> {
        Err(RequestError::Invalid("the system tables cannot commit together with other stores".into()).into())
    }

    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.waiting_changes.retain(|(ticket, _)| !tickets.contains(ticket));
    }

    fn notice(&mut self, _: &mut Context<Self>, notice: Notice) {
        if let Notice::ClusterVersion(version) = notice {
            self.cluster_version = version;
        }
    }

    fn report(&self, status: &mut Status) {
        status.db_bytes_in_use += self.tables.members.values().map(|member| member.encoded_len() as u64).sum::<u64>();
        status.cluster_version = self.cluster_version;
        status.cluster_name.clone_from(&self.tables.name);
        status.alarms = self.tables.alarms.iter().copied().collect();
    }
}

impl SystemStore {
    /// Applies a configuration entry of group 0.
    pub(crate) fn configure(
        &mut self,
        cx: &mut Context<Self>,
        config: Configuration,
        about: &ConfigContext,
        at: Index,
    ) {
        self.tables.apply_config(config, about, at);
        self.version += 1;
        self.answer_changes(cx);
    }

    pub(crate) fn members(&self) -> Vec<MemberRecord> {
        self.tables.members.values().cloned().collect()
    }

    /// Applies an operation to the table that it names.
    fn apply_op(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Op) -> Outcome<MembershipReply> {
        let reply = match op {
            Op::MemberReplace(op) => {
                self.change_members(cx, CHAIN_REPLACE, |tables| tables.request_replacement(&op))?
            }
            Op::MemberAddress(op) => self.change_members(cx, CHAIN_ADDRESS, |tables| tables.set_address(&op))?,
            Op::MemberBind(op) => self.change_members(cx, CHAIN_BIND, |tables| tables.bind(&op))?,
            Op::MemberChange(op) => return self.request_change(cx, origin, op),
            Op::MemberWithdraw(op) => self.withdraw_change(cx, op),
            Op::MemberAdd(op) => {
                let added = self.tables.add(&op, origin.seed);
                self.record_result(cx, CHAIN_ADD, added.as_ref().map_or(0, |record| record.member_id));
                MembershipReply::MemberAdd { member: Box::new(added?), members: self.members() }
            }
            Op::FormCluster(op) => {
                let formed = self.tables.form(op.members);
                if formed {
                    self.tables.set_protocols(op.protocols);
                }
                self.record_result(cx, CHAIN_FORM, formed.into());
                MembershipReply::Done
            }
            Op::MemberUpdate(op) => {
                let changed = self.tables.update(&op);
                self.record_result(cx, CHAIN_UPDATE, changed.into());
                MembershipReply::Done
            }
            Op::SetName(name) => {
                cx.chain(name.bytes().fold(CHAIN_NAME, |hash, byte| mix(hash ^ u64::from(byte))));
                self.tables.set_name(name);
                MembershipReply::Done
            }
            Op::SetRecipients(keys) => {
                cx.chain(keys.bytes().fold(CHAIN_RECIPIENTS, |hash, byte| mix(hash ^ u64::from(byte))));
                self.tables.set_recipients(keys);
                MembershipReply::Done
            }
            Op::Placement(op) => {
                let changed = match op.change {
                    Some(change) => self.tables.place(change, origin.index),
                    None => Ok(0),
                };
                self.record_result(cx, CHAIN_PLACE, *changed.as_ref().unwrap_or(&0));
                changed?;
                MembershipReply::Done
            }
            Op::Alarm(op) => {
                let alarms = self.tables.alarm(op);
                cx.chain(CHAIN_ALARM + alarms.len() as u64);
                MembershipReply::Alarms(alarms)
            }
        };
        Ok(Step::Done(reply))
    }

    /// Runs a change of the member table, records whether it was accepted, and returns the new table.
    fn change_members(
        &mut self,
        cx: &mut Context<Self>,
        kind: u64,
        change: impl FnOnce(&mut System) -> Result<(), RequestError>,
    ) -> Result<MembershipReply, RequestError> {
        let result = change(&mut self.tables);
        self.record_result(cx, kind, result.is_ok().into());
        result?;
        Ok(MembershipReply::MemberList(self.members()))
    }

    fn request_change(
        &mut self,
        cx: &mut Context<Self>,
        origin: &Origin,
        op: MemberChange,
    ) -> Outcome<MembershipReply> {
        let result = self.tables.request_change(op, origin.index);
        self.record_result(cx, CHAIN_CHANGE, result.is_ok().into());
        result?;
        if let Some(ticket) = origin.ticket {
            self.waiting_changes.push((ticket, op));
        }
        self.answer_changes(cx);
        Ok(Step::Deferred)
    }

    /// Cancels a pending promotion or removal, and gives the clients that wait for it an error.
    fn withdraw_change(&mut self, cx: &mut Context<Self>, op: MemberChange) -> MembershipReply {
        let withdrawn = self.tables.withdraw(op);
        self.record_result(cx, CHAIN_WITHDRAW, withdrawn.into());
        if withdrawn {
            let error =
                if op.intent() == Intent::Promote { RequestError::LearnerNotReady } else { RequestError::Unhealthy };
            let is_withdrawn = |change: &MemberChange| change.member == op.member && change.intent == op.intent;
            for (ticket, _) in self.waiting_changes.extract_if(.., |(_, change)| is_withdrawn(change)) {
                cx.reply(ticket, Err(error.clone()));
            }
        }
        MembershipReply::Done
    }

    /// Responds to the requested changes that have taken effect.
    fn answer_changes(&mut self, cx: &mut Context<Self>) {
        for (ticket, change) in std::mem::take(&mut self.waiting_changes) {
            match (change.intent(), self.tables.by_id(change.member)) {
                // The member was removed meanwhile.
                (Intent::Promote, Err(error)) => cx.reply(ticket, Err(error)),
                // The configuration has not changed yet, so the client keeps waiting.
                (Intent::Promote, Ok(MemberRecord { learner: true, .. })) | (Intent::Remove, Ok(_)) => {
                    self.waiting_changes.push((ticket, change));
                }
                _ => cx.reply(ticket, Ok(MembershipReply::MemberList(self.members()))),
            }
        }
    }

    /// Records the result of an operation on the member table. 0 means that nothing changed.
    fn record_result(&mut self, cx: &mut Context<Self>, kind: u64, result: u64) {
        if result != 0 {
            self.version += 1;
        }
        cx.chain(kind.wrapping_add(result));
    }
}

const NAME_BYTES_MAX: usize = 63;

// These values are part of the digest, and so of the on-disk format.
const CHAIN_FORM: u64 = 4;
const CHAIN_UPDATE: u64 = 6;
const CHAIN_REPLACE: u64 = 8;
const CHAIN_ALARM: u64 = 1 << 8;
const CHAIN_ADD: u64 = 1 << 9;
const CHAIN_CHANGE: u64 = 1 << 10;
const CHAIN_ADDRESS: u64 = 1 << 11;
const CHAIN_BIND: u64 = 1 << 12;
const CHAIN_WITHDRAW: u64 = 1 << 13;
const CHAIN_NAME: u64 = 1 << 15;
const CHAIN_PLACE: u64 = 1 << 17;
const CHAIN_RECIPIENTS: u64 = 1 << 18;
