//! Applying one entry. Deterministic: the entry and the state before it decide everything.
//!
//! ```text
//! entry ─ barrier ─▶ passed
//!       ─ configuration ─▶ system tables
//!       ─ command ─ session? ─ unknown, applied, stale ─▶ passed, chained
//!                            ╰ fresh ─ alarm? ─ refused ─▶ chained
//!                                             ╰ carried out
//! ```
//! 1. A (session, seq) is carried out at most once, ever.
//! 2. Every entry moves the state's index by one, whatever becomes of it.
//! 3. An operation this version does not know ends the member; nothing is skipped in hope.

use std::ops::ControlFlow::{self, Break, Continue};

use prost::Message as _;
use triune_consensus::session::{Seq, SessionId, SessionTag, Verdict};
use triune_consensus::{ConfigEntry, Entry, EntryKind, Index, Position};
use triune_transport::{GroupId, Nanos};
use triune_txn::mvcc;

use super::api::{AlarmKind, Fatal, KvError, Refusal, Reply};
use super::command::{CommandError, ConfigContext, Envelope, Head, MemberWish, Op, Wish};
use super::queues::{Queues, ToEdge};
use super::state::{State, fatal_of};
use super::writes::{Sliced, SlicedWrite};

/// What an operation gave, or why the member ends.
type Carried = Result<Result<Reply, Refusal>, Fatal>;

/// An entry that is half applied.
#[derive(Debug)]
pub(super) struct PausedEntry {
    pub(super) position: Position,
    tag: SessionTag,
    write: SlicedWrite,
}

impl State {
    /// Applies a slice of an entry, and keeps the entry in `paused` if that was not the last slice.
    pub(super) fn apply_slice(&mut self, entry: PausedEntry, queues: &mut Queues) -> Result<(), Fatal> {
        let PausedEntry { position, tag, write } = entry;
        let sliced = write.step(&mut self.store, &mut self.hub, &mut self.leases, &mut self.write_budget);
        match sliced.map_err(|error| fatal_of(&error, GROUP))? {
            Sliced::Paused(write) => self.paused = Some(PausedEntry { position, tag, write }),
            Sliced::Done(result) if self.my_session == Some(tag.session) => {
                let (session, seq, header) = (tag.session, tag.seq.0, self.header());
                queues.edge.push_back(ToEdge::Applied { session, seq, header, result });
            }
            Sliced::Done(_) => {}
        }
        Ok(())
    }

    /// Applies the next entry, or its first slice.
    pub(super) fn apply(&mut self, now: Nanos, entry: Entry, queues: &mut Queues) -> Result<(), Fatal> {
        let index = entry.position.index;
        match EntryKind::from_u8(entry.kind) {
            Some(EntryKind::Command) => self.command(now, entry, queues)?,
            Some(EntryKind::Barrier) => self.store.skip(index),
            Some(EntryKind::Config) => {
                let unknown = Fatal::UnknownOperation { group: GROUP, index: index.0, op: 0 };
                let ConfigEntry { config, context } = ConfigEntry::decode(entry.head).map_err(|_| unknown.clone())?;
                let about = ConfigContext::decode(context).map_err(|_| unknown)?;
                self.system.configured(config, &about, index);
                self.members_changed = true;
                self.answer_changes(queues);
                self.system.chain(index, EFFECT_CONFIG);
                self.store.skip(index);
            }
            // No member is a witness.
            Some(EntryKind::Withheld) | None => {
                return Err(Fatal::UnknownOperation { group: GROUP, index: index.0, op: u32::from(entry.kind) });
            }
        }
        Ok(())
    }

    fn command(&mut self, now: Nanos, entry: Entry, queues: &mut Queues) -> Result<(), Fatal> {
        let index = entry.position.index;
        let fatal = |error: CommandError| {
            let op = if let CommandError::Unknown { op } = error { op } else { 0 };
            Fatal::UnknownOperation { group: GROUP, index: index.0, op }
        };
        let mut head = entry.head;
        let envelope = Envelope::take(&mut head).map_err(fatal)?;
        self.system.stamp_ms = self.system.stamp_ms.max(envelope.stamp_ms);
        if envelope.session == 0 {
            self.open_session(index, Head::op(&head).map_err(fatal)?, queues);
            self.store.skip(index);
            return Ok(());
        }
        let session = SessionId(envelope.session);
        let tag = SessionTag { session, seq: Seq(envelope.seq), acked_below: Seq(envelope.acked_below) };
        let verdict = self.sessions.check(index, tag);
        if verdict != Verdict::Fresh {
            self.system.chain(index, EFFECT_PASSED);
            self.store.skip(index);
            return Ok(());
        }
        let op = Head::op(&head).map_err(fatal)?;
        let wish = if let Op::MemberWish(wish) = &op { Some(*wish) } else { None };
        let result = if let Some(refusal) = self.alarmed(&op) {
            self.system_op(index, EFFECT_ALARMED);
            Err(refusal)
        } else {
            match self.begin_sliced(index, op) {
                Break(write) => return self.apply_slice(PausedEntry { position: entry.position, tag, write }, queues),
                Continue(op) => self.carry_out(now, index, envelope.seed, op, queues)?,
            }
        };
        if self.my_session == Some(session) {
            match wish {
                Some(wish) if result.is_ok() => {
                    // Answered when it has come to pass.
                    self.changes.push((envelope.seq, wish));
                    queues.edge.push_back(ToEdge::Parked { session, seq: envelope.seq });
                    if self.changes.len() > CHANGES_MAX {
                        let (seq, _) = self.changes.remove(0);
                        let (header, result) = (self.header(), Err(Refusal::Unknown));
                        queues.edge.push_back(ToEdge::Applied { session, seq, header, result });
                    }
                }
                _ => {
                    let header = self.header();
                    queues.edge.push_back(ToEdge::Applied { session, seq: envelope.seq, header, result });
                }
            }
        }
        if wish.is_some() {
            self.answer_changes(queues);
        }
        Ok(())
    }

    fn open_session(&mut self, index: Index, op: Op, queues: &mut Queues) {
        let Op::OpenSession(open) = op else {
            // No door sends this: a command without a session is never carried out.
            self.system.chain(index, EFFECT_PASSED);
            return;
        };
        let opened = self.sessions.open(index, open.node, open.boot);
        self.system.chain(index, EFFECT_SESSION.wrapping_add(opened.session.0));
        if self.my_session.is_some_and(|mine| opened.closed.contains(&mine)) {
            self.my_session = None;
            self.changes.clear();
            queues.edge.push_back(ToEdge::SessionClosed);
        }
        if (open.node, open.boot) == (self.me.node.0, self.me.boot) {
            self.my_session = Some(opened.session);
            queues.edge.push_back(ToEdge::SessionOpened(opened.session));
        }
    }

    /// Answers the asked-for changes of members that have come to pass.
    fn answer_changes(&mut self, queues: &mut Queues) {
        let Some(session) = self.my_session else { return };
        let record = |id: u64| self.system.members.values().find(|record| record.member_id == id);
        let mut done = Vec::new();
        let mut changes = std::mem::take(&mut self.changes);
        changes.retain(|(seq, op)| {
            let result = match (op.wish(), record(op.member)) {
                (Wish::Remove, None) => Ok(self.member_list()),
                (Wish::Promote, Some(record)) if !record.learner => Ok(self.member_list()),
                (Wish::Promote, None) => Err(Refusal::MemberNotFound),
                (Wish::None, _) => Ok(self.member_list()),
                _ => return true,
            };
            done.push((*seq, result));
            false
        });
        self.changes = changes;
        for (seq, result) in done {
            queues.edge.push_back(ToEdge::Applied { session, seq, header: self.header(), result });
        }
    }

    /// Answers those who asked for what cannot be done now.
    fn refuse_changes(&mut self, withdrawn: MemberWish, queues: &mut Queues) {
        let Some(session) = self.my_session else { return };
        for (seq, _) in self.changes.extract_if(.., |(_, op)| *op == withdrawn).collect::<Vec<_>>() {
            let refusal = match withdrawn.wish() {
                Wish::Promote => Refusal::LearnerNotReady,
                Wish::Remove | Wish::None => Refusal::Unhealthy,
            };
            queues.edge.push_back(ToEdge::Applied { session, seq, header: self.header(), result: Err(refusal) });
        }
    }

    fn member_list(&self) -> Reply {
        Reply::MemberList(self.system.members.values().cloned().collect())
    }

    /// Begins an operation that is applied in slices, and hands back any other.
    fn begin_sliced(&self, index: Index, op: Op) -> ControlFlow<SlicedWrite, Op> {
        Break(match op {
            Op::DeleteRange(op) => SlicedWrite::Delete(mvcc::DeleteWrite::new(&self.store, index, op)),
            Op::Txn(op) => SlicedWrite::Txn(mvcc::TxnWrite::new(&self.store, index, op)),
            Op::LeaseRevoke(op) => SlicedWrite::Revoke(mvcc::RevokeWrite::new(&self.store, index, op), op.id),
            op => return Continue(op),
        })
    }

    fn carry_out(&mut self, now: Nanos, index: Index, seed: u64, op: Op, queues: &mut Queues) -> Carried {
        match op {
            Op::Put(op) => {
                let applied = self.store.apply_put(index, &op);
                self.kv(applied, Reply::Put)
            }
            Op::DeleteRange(_) | Op::Txn(_) | Op::LeaseRevoke(_) => unreachable!("applied in slices"),
            Op::Compact(op) => {
                self.scans.before_compaction(&self.store, op.revision);
                let applied = self.store.apply_compact(index, &op);
                self.kv(applied, |_| Reply::Compact)
            }
            Op::LeaseGrant(op) => {
                let applied = self.store.apply_lease_grant(index, &op);
                if applied.is_ok() {
                    self.leases.granted(now, op.id, op.ttl_s);
                }
                self.kv(applied, |lease| Reply::LeaseGrant { id: lease.id, ttl: lease.ttl_s })
            }
            Op::LeaseCheckpoint(op) => {
                let applied = self.store.apply_lease_checkpoint(index, &op);
                self.kv(applied, |_| Reply::Health)
            }
            Op::OpenSession(_) => {
                // Sessions are opened outside of sessions; no door sends this.
                self.system_op(index, EFFECT_PASSED);
                Ok(Err(Refusal::Unknown))
            }
            Op::FormCluster(op) => {
                let formed = self.system.form(op.members);
                if formed {
                    self.system.form_groups(op.groups, op.protocols);
                    self.groups_changed = true;
                }
                self.members_changed |= formed;
                self.system_op(index, EFFECT_FORM + u64::from(formed));
                Ok(Ok(Reply::Health))
            }
            Op::ConfigSettled(op) => {
                self.system.settle(Index(op.config_index));
                self.members_changed = true;
                self.system_op(index, EFFECT_SETTLED);
                Ok(Ok(Reply::Health))
            }
            Op::Probe(_) => {
                self.system_op(index, EFFECT_PASSED);
                Ok(Ok(Reply::Probe { index: index.0 }))
            }
            Op::MemberUpdate(op) => {
                let changed = self.system.update(&op);
                self.members_changed |= changed;
                self.system_op(index, EFFECT_UPDATE + u64::from(changed));
                Ok(Ok(Reply::Health))
            }
            Op::MemberJoin(op) => {
                let joined = self.system.join(&op);
                self.members_changed |= joined.is_ok();
                self.system_op(index, EFFECT_JOIN + u64::from(joined.is_ok()));
                Ok(joined.map(|()| self.member_list()))
            }
            Op::MemberAdd(op) => {
                let added = self.system.add(&op, seed);
                self.members_op(index, EFFECT_ADD, added.as_ref().map_or(0, |record| record.member_id));
                let members = || self.system.members.values().cloned().collect();
                Ok(added.map(|member| Reply::MemberAdd { member, members: members() }))
            }
            Op::MemberWish(op) => {
                let wished = self.system.wish(op, index);
                self.members_op(index, EFFECT_WISH, u64::from(wished.is_ok()));
                Ok(wished.map(|_| self.member_list()))
            }
            Op::MemberAddress(op) => {
                let moved = self.system.address(&op);
                self.members_op(index, EFFECT_ADDRESS, u64::from(moved.is_ok()));
                Ok(moved.map(|()| self.member_list()))
            }
            Op::MemberBind(op) => {
                let bound = self.system.bind(&op);
                self.members_op(index, EFFECT_BIND, u64::from(bound.is_ok()));
                Ok(bound.map(|()| self.member_list()))
            }
            Op::MemberWithdraw(op) => {
                let op = MemberWish { member: op.member, wish: op.wish };
                let withdrawn = self.system.withdraw(op);
                self.members_op(index, EFFECT_WITHDRAW, u64::from(withdrawn));
                if withdrawn {
                    self.refuse_changes(op, queues);
                }
                Ok(Ok(Reply::Health))
            }
            Op::Alarm(op) => {
                let concerned = self.system.alarm(op);
                self.system_op(index, EFFECT_ALARM + concerned.len() as u64);
                Ok(Ok(Reply::Alarms(concerned)))
            }
        }
    }

    /// Why the alarms in force refuse this operation.
    fn alarmed(&self, op: &Op) -> Option<Refusal> {
        if self.system.alarms.is_empty() {
            return None;
        }
        if !op.is_of_system() && self.system.is_alarmed(AlarmKind::Corrupt) {
            return Some(Refusal::Corrupt);
        }
        let grows = match op {
            Op::Put(_) | Op::LeaseGrant(_) => true,
            Op::Txn(txn) => holds_put(txn),
            _ => false,
        };
        (grows && self.system.is_alarmed(AlarmKind::NoSpace)).then_some(Refusal::NoSpace)
    }

    /// An operation on the member table, and what came of it.
    fn members_op(&mut self, index: Index, effect: u64, came: u64) {
        self.members_changed |= came != 0;
        self.system_op(index, effect.wrapping_add(came));
    }

    fn system_op(&mut self, index: Index, effect: u64) {
        self.system.chain(index, effect);
        self.store.skip(index);
    }

    /// Hands an applied operation's events on, and turns its outcome into an answer.
    fn kv<T, E>(&mut self, applied: mvcc::ApplyResult<T, E>, reply: impl FnOnce(T) -> Reply) -> Carried
    where
        E: std::error::Error,
        KvError: From<E>,
    {
        match applied {
            Ok(mvcc::Applied { result, events }) => {
                self.hub.notify(&self.store, &events).map_err(|error| fatal_of(&error, GROUP))?;
                Ok(Ok(reply(result)))
            }
            Err(mvcc::ApplyError::Refused(error)) => Ok(Err(Refusal::Kv(error.into()))),
            Err(mvcc::ApplyError::Store(error)) => Err(fatal_of(&error, GROUP)),
        }
    }
}

/// Whether a transaction holds a put on any path.
pub(super) fn holds_put(txn: &mvcc::TxnOp) -> bool {
    txn.success.iter().chain(&txn.failure).any(|step| match &step.request {
        Some(mvcc::Request::Put(_)) => true,
        Some(mvcc::Request::Txn(txn)) => holds_put(txn),
        _ => false,
    })
}

/// The group whose state this is.
const GROUP: GroupId = GroupId(0);

/// Calls that may wait for a change of a member; of more, the oldest is told that the outcome is unknown.
const CHANGES_MAX: usize = 256;

// What the chain notes of an entry that the key-value store's own chain does not see.
const EFFECT_PASSED: u64 = 1;
const EFFECT_ALARMED: u64 = 2;
const EFFECT_CONFIG: u64 = 3;
const EFFECT_FORM: u64 = 4;
const EFFECT_UPDATE: u64 = 6;
const EFFECT_JOIN: u64 = 8;
const EFFECT_ALARM: u64 = 1 << 8;
const EFFECT_ADD: u64 = 1 << 9;
const EFFECT_WISH: u64 = 1 << 10;
const EFFECT_ADDRESS: u64 = 1 << 11;
const EFFECT_BIND: u64 = 1 << 12;
const EFFECT_WITHDRAW: u64 = 1 << 13;
const EFFECT_SETTLED: u64 = 1 << 14;
const EFFECT_SESSION: u64 = 1 << 16;
