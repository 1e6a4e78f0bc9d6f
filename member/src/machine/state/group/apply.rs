//! Applies a group's committed entries to its stores. The result depends only on the entry and the state before it.
//!
//! ```text
//! entry ─┬─ barrier
//!        ├─ configuration ─▶ applied state, system tables
//!        └─ command ─ session ─┬─ duplicate, closed, or before its predecessor ─▶ skipped
//!                              └─ access ─ alarms ─┬─ one operation ──▶ apply
//!                                                  └─ several ─▶ all compare ─▶ all check ─▶ all execute
//! ```
//! Results that no store's digest covers go into the hash chain of the applied state, so that members that disagree
//! have different digests.
//!
//! 1. A `(session, seq)` is executed at most once, in every group.
//! 2. Every entry advances the applied index by one, whatever its result.
//! 3. An unknown operation or cluster version stops the member.
//! 4. While an entry is paused, nothing else reaches the state, so a partial entry is never visible.
//!
//! A barrier is a new leader's no-op entry. A store can pause a large entry, and the state machine then calls `resume`
//! once per turn.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use triune_consensus::session::{Seq, SessionId, SessionTag, Verdict};
use triune_consensus::{ConfigEntry, Entry, EntryKind, Index, Position};

use super::{Group, Urgency};
use crate::api::{AlarmKind, FIRST_GROUP, Fatal, Reply, RequestError};
use crate::format::command::{CommandError, ControlOp, Envelope, OpenSession, principal};
use crate::format::rewind::{Jump, PendingRewind};
use crate::ids::Ticket;
use crate::machine::queues::{ToGroup, ToPipeline, ToReplica, ToState, Turn};
use crate::store::{Branch, Failure, Notice, Op, Ops, Origin, Outcome, Space, Step, Weight};
use crate::system::SystemStore;
use crate::system::op::ConfigContext;
use crate::users::Principal;
use crate::version::ClusterVersion;

/// A command whose operations are being executed.
#[derive(Debug)]
pub(super) struct RunningEntry {
    position: Position,
    origin: Origin,
    /// The ID of the store that is executing, or 0 before the first one begins.
    store: u32,
    /// Set if the entry is an [`Ops::All`].
    transaction: Option<Transaction>,
}

/// The progress of an entry with several operations.
#[derive(Debug)]
struct Transaction {
    branch: Branch,
    /// The operations that have not begun.
    rest: std::vec::IntoIter<Op>,
    /// The replies so far, each with the ID of its store.
    replies: Vec<(u32, Reply)>,
    /// Whether a client waits at this member, or an operation keeps the replies.
    wants_replies: bool,
}

impl Group {
    /// Applies entries until they end, or one pauses. The rest then returns to the front of the inbox.
    pub(super) fn apply_entries(&mut self, turn: &mut Turn<'_>, entries: Vec<Entry>) -> Result<(), Fatal> {
        let mut entries = entries.into_iter();
        while let Some(entry) = entries.next() {
            let position = entry.position;
            // A snapshot may include it already.
            if position.index <= self.applied.position.index {
                continue;
            }
            assert_eq!(position.index, self.applied.position.index.next(), "entries are applied without a gap");
            self.flush.applied_bytes += entry.payload_bytes();
            turn.queues.applied_bytes += entry.payload_bytes() as u64;
            self.apply(turn, entry)?;
            if self.is_mid_entry() {
                if entries.len() > 0 {
                    let rest = ToGroup::Apply(entries.collect(), self.timeline);
                    turn.queues.state.push_front(ToState::Group(self.id, rest));
                }
                return Ok(());
            }
            self.advance(turn, position);
        }
        self.serve_ready_reads(turn)
    }

    /// Applies the next slice of the paused entry.
    pub(in super::super) fn resume(&mut self, turn: &mut Turn<'_>) -> Result<(), Fatal> {
        let entry = self.paused.take().expect("only a paused group is resumed");
        let position = entry.position;
        let outcome = self.stores.resume(&mut self.outbox, entry.store);
        self.proceed(turn, entry, outcome)?;
        if self.is_mid_entry() {
            return Ok(());
        }
        self.advance(turn, position);
        self.serve_ready_reads(turn)
    }

    /// Completes an entry.
    fn advance(&mut self, turn: &mut Turn<'_>, position: Position) {
        self.execute_effects(turn);
        self.applied.position = position;
        let is_deferred = std::mem::take(&mut self.flush.is_entry_deferred);
        self.flush.request(if is_deferred { Urgency::Deferred } else { Urgency::Idle });
        self.try_establish();
        self.report_state_if_at_cut(turn);
        // Log time is replicated, so all members find a new second at the same entry.
        let second = self.applied.stamp_ms / 1_000;
        if second != self.sampled_second {
            self.sampled_second = second;
            self.sample_digest(turn);
        }
    }

    fn apply(&mut self, turn: &mut Turn<'_>, entry: Entry) -> Result<(), Fatal> {
        match EntryKind::from_u8(entry.kind) {
            Some(EntryKind::Command) => self.apply_command(turn, entry),
            Some(EntryKind::Barrier) => Ok(()),
            Some(EntryKind::Config) => self.apply_config(entry.head).map_err(|error| self.unreadable(error)),
            // Only witnesses receive withheld entries, and no member is one.
            Some(EntryKind::Withheld) | None => Err(self.unreadable(CommandError::Unknown { op: entry.kind.into() })),
        }
    }

    fn apply_config(&mut self, head: Bytes) -> Result<(), CommandError> {
        let ConfigEntry { config, context } = ConfigEntry::decode(head).map_err(|_| CommandError::Malformed)?;
        let index = self.applied.position.index.next();
        self.applied.config = Arc::new(config.clone());
        self.applied.config_index = index;
        self.review_survivor();
        let about = ConfigContext::decode(context)?;
        // This configuration was forced by an operator, to continue the group from one member. Other entries have 0 here.
        if about.forced_from != 0 {
            // A fence applies to the old cluster, not the one that an operator recovers from it.
            self.applied.is_fenced = false;
            self.applied.fence_attempt = 0;
            // The jump of an earlier rewind may still be pending.
            let is_exact = about.is_exact && self.applied.rewind.is_none_or(|earlier| earlier.is_exact);
            self.applied.rewind = Some(PendingRewind { is_exact, is_promotion: false, is_forced: true });
        }
        if self.id == FIRST_GROUP {
            self.stores.with(&mut self.outbox, |system, cx| SystemStore::configure(system, cx, config, &about, index));
        }
        self.applied.extend_chain(CHAIN_CONFIG);
        Ok(())
    }

    fn apply_command(&mut self, turn: &mut Turn<'_>, entry: Entry) -> Result<(), Fatal> {
        let Entry { position, mut head, sections, .. } = entry;
        let envelope = Envelope::take(&mut head).map_err(|error| self.unreadable(error))?;
        if envelope.version > self.applied.version {
            self.raise_version(envelope.version)?;
        }
        let control = ControlOp::decode(&head).map_err(|error| self.unreadable(error))?;
        let id = envelope.id;
        let index = position.index;
        match self.applied.rewind.take() {
            Some(pending) => self.end_rewind(pending, &envelope),
            None => self.advance_time(&envelope),
        }

        let tag =
            SessionTag { session: SessionId(id.session), seq: Seq(id.seq), acked_below: Seq(envelope.acked_below) };
        // A command that comes before its predecessor is not recorded, so a later copy is fresh. The predecessor may
        // also be forgotten already. The sender then has its response, and the next copy names none.
        let is_early = envelope.predecessor().is_some_and(|seq| !self.sessions.remembers(tag.session, Seq(seq)));
        if is_early && self.own_session == Some(tag.session) {
            turn.push_pipeline(self.id, ToPipeline::Early(id));
        }
        // Session 0 means none, so duplicates cannot be detected. Only the group's own operations, which are
        // idempotent, may come without one.
        let is_fresh = match id.session {
            0 => control.is_some(),
            _ => !is_early && self.sessions.check(index, tag) == Verdict::Fresh,
        };
        if !is_fresh {
            self.applied.extend_chain(CHAIN_SKIPPED);
            self.conclude(id);
            return Ok(());
        }

        // Only the member that sent the command responds to it, so the others have no ticket.
        let ticket = (self.own_session == Some(tag.session)).then_some(Ticket::Command(id.seq));
        let origin = Origin { index, stamp_ms: self.applied.stamp_ms, seed: envelope.seed, command: id, ticket };
        let mut entry = RunningEntry { position, origin, store: 0, transaction: None };
        let outcome = match control {
            Some(op) => Ok(Step::Done(self.apply_control(turn, index, op))),
            None => {
                let principal = principal(&head).map_err(|error| self.unreadable(error))?;
                let ops = self.local.stores.decode(head, sections).map_err(|error| self.unreadable(error))?;
                self.begin(&mut entry, principal, ops)
            }
        };
        // If this entry has recovered a data group by force, the other stores must learn that at the same index.
        let recovered = self.stores.get::<SystemStore>().and_then(|system| system.tables.recovered);
        if let Some((_, group)) = recovered.filter(|(at, _)| *at == index) {
            let jump = Jump::to_floor(self.applied.time());
            self.notice(Notice::GroupRecovered { group, stamp_ms: self.applied.stamp_ms, jump });
        }
        self.proceed(turn, entry, outcome)
    }

    /// Adopts a command's higher cluster version. Fails if this binary is too old for it.
    fn raise_version(&mut self, version: ClusterVersion) -> Result<(), Fatal> {
        self.local.require(version)?;
        if self.id == FIRST_GROUP {
            tracing::info!(%version, "cluster version set");
        }
        self.applied.version = version;
        self.notice(Notice::ClusterVersion(version));
        Ok(())
    }

    /// Runs the entry's checks and its first operation.
    fn begin(&mut self, entry: &mut RunningEntry, principal: Option<Principal>, ops: Ops) -> Outcome<Reply> {
        self.check_fence(&ops)?;
        if let Some(principal) = &principal {
            self.stores.authorize_ops(principal, ops.as_slice())?;
        }
        if let Err(error) = self.check_alarms(&ops) {
            self.applied.extend_chain(CHAIN_ALARMED);
            return Err(error.into());
        }
        match ops {
            Ops::One(op) => {
                entry.store = op.store();
                self.stores.apply(&mut self.outbox, &entry.origin, op)
            }
            Ops::All(mut ops) => {
                let branch = self.stores.decide(&entry.origin, &ops)?;
                let replies = Vec::with_capacity(ops.len());
                let wants_replies =
                    entry.origin.ticket.is_some() || ops.iter_mut().any(|op| op.keeps_replies().is_some());
                let mut rest = ops.into_iter();
                let first = rest.next().expect("a decoded entry has an operation");
                entry.transaction = Some(Transaction { branch, rest, replies, wants_replies });
                self.execute_part(entry, first)
            }
        }
    }

    /// Runs the next operation of an entry that has several.
    fn execute_part(&mut self, entry: &mut RunningEntry, mut op: Op) -> Outcome<Reply> {
        let Transaction { branch, replies, wants_replies, .. } =
            entry.transaction.as_ref().expect("the entry is a transaction");
        if let Some(kept) = op.keeps_replies() {
            *kept = self.stores.keep(replies);
        }
        entry.store = op.store();
        self.stores.execute(&mut self.outbox, &entry.origin, op, *branch, *wants_replies)
    }

    /// Handles the outcome of one operation and runs the remaining ones, until the entry is done or paused.
    fn proceed(
        &mut self,
        turn: &mut Turn<'_>,
        mut entry: RunningEntry,
        mut outcome: Outcome<Reply>,
    ) -> Result<(), Fatal> {
        let is_read = matches!(outcome, Ok(Step::Reading));
        // `None` means that the store responds later, or that no client waits here.
        let result = loop {
            match (outcome, &mut entry.transaction) {
                (Err(Failure::Store(error)), _) => return Err(Fatal::of_store(&error, self.id)),
                (Ok(Step::Paused), _) => {
                    self.paused = Some(entry);
                    return Ok(());
                }
                (Ok(Step::Done(reply)), None) => break Some(Ok(reply)),
                (Ok(Step::Deferred | Step::Reading), None) => break None,
                (Err(Failure::Rejected(rejection)), None) => break Some(Err(rejection)),
                (Ok(Step::Done(reply)), Some(Transaction { branch, rest, replies, .. })) => {
                    replies.push((entry.store, reply));
                    let Some(op) = rest.next() else {
                        let replies = replies.drain(..).map(|(_, reply)| reply);
                        let reply =
                            |_| Ok(Reply::Commit { succeeded: branch.is_success(), replies: replies.collect() });
                        break entry.origin.ticket.map(reply);
                    };
                    outcome = self.execute_part(&mut entry, op);
                }
                // No store has changed before the first operation.
                (Err(Failure::Rejected(rejection)), Some(Transaction { replies, .. })) if replies.is_empty() => {
                    break Some(Err(rejection));
                }
                (outcome, Some(_)) => unreachable!("store {} checked a branch, then gave {outcome:?}", entry.store),
            }
        };

        self.flush.is_entry_deferred = entry.transaction.is_none() && self.stores.can_defer_flush(entry.store);

        // `conclude` lets the leader's stores release what they hold for this command, such as locks.
        let Origin { command, ticket, .. } = entry.origin;
        self.conclude(command);
        match (ticket, result) {
            (Some(ticket), Some(result)) => self.send_reply_timed(turn, ticket, result, self.timeline),
            (Some(ticket), None) => {
                self.deferred.insert(ticket, self.timeline);
                // The pipeline must not resend the command, and it lets a long read run without a deadline.
                turn.push_pipeline(
                    self.id,
                    if is_read { ToPipeline::Reading(command) } else { ToPipeline::Deferred(command) },
                );
            }
            // The client waits at another member.
            (None, _) => {}
        }
        Ok(())
    }

    /// Applies an operation on the group itself.
    fn apply_control(&mut self, turn: &mut Turn<'_>, index: Index, op: ControlOp) -> Reply {
        match op {
            ControlOp::SetLimits(limits) => {
                self.stores.set_limits(&limits.values());
                self.applied.limits = limits;
                self.applied.extend_chain(CHAIN_SKIPPED);
            }
            ControlOp::Fence(fence) => {
                self.apply_fence(fence);
                self.applied.extend_chain(CHAIN_FENCE);
            }
            ControlOp::OpenSession(open) => self.open_session(turn, index, open),
            ControlOp::ConfigSettled(op) => {
                // This entry is committed, so a quorum has the earlier configuration entry on disk too.
                self.applied.settled_index = self.applied.settled_index.max(Index(op.config_index));
                self.applied.extend_chain(CHAIN_SETTLED);
            }
            ControlOp::Probe(probe) => {
                // A probe changes no store. It can raise the index of group 0 that a leader must have applied before it
                // changes this group's voters. An older member table could revert a change.
                if Index(probe.table_index_min) > self.applied.table_index_min {
                    self.applied.table_index_min = Index(probe.table_index_min);
                    turn.push_replica(self.id, ToReplica::TableIndexMin(self.applied.table_index_min));
                }
                self.applied.extend_chain(CHAIN_SKIPPED);
            }
        }
        Reply::Probe { index: index.0 }
    }

    fn open_session(&mut self, turn: &mut Turn<'_>, index: Index, open: OpenSession) {
        let opened = self.sessions.open(index, open.node, open.boot);
        self.applied.extend_chain(CHAIN_SESSION.wrapping_add(opened.session.0));
        // A late command from an earlier run of this member can close the current session.
        if self.own_session.is_some_and(|own| opened.closed.contains(&own)) {
            self.own_session = None;
            self.cancel_commands();
            turn.push_pipeline(self.id, ToPipeline::Session(None));
        }
        if open.node == self.local.node.0 && open.boot == self.local.boot {
            self.own_session = Some(opened.session);
            turn.push_pipeline(self.id, ToPipeline::Session(self.own_session));
        }
    }

    /// Rejects what an active alarm forbids. Alarms are state of group 0, so a write to another group is only checked
    /// when its member admits the call.
    fn check_alarms(&self, ops: &Ops) -> Result<(), RequestError> {
        let is_active = |kind| self.stores.get::<SystemStore>().is_some_and(|system| system.tables.is_alarmed(kind));
        if is_active(AlarmKind::Corrupt) && ops.weight() > Weight::Essential {
            return Err(RequestError::Corrupt);
        }
        if is_active(AlarmKind::NoSpace) && ops.weight() == Weight::Growing {
            return Err(RequestError::NoSpace);
        }
        if is_active(AlarmKind::Quota) && ops.needs(Space::Quota) {
            return Err(RequestError::NoSpace);
        }
        Ok(())
    }

    /// The reason to stop at the entry that is being applied.
    fn unreadable(&self, error: CommandError) -> Fatal {
        let op = if let CommandError::Unknown { op } = error { op } else { 0 };
        Fatal::UnknownOperation { group: self.id, index: self.applied.position.index.next().0, op }
    }
}

// These values are part of the digest, and so of the on-disk format.
const CHAIN_SKIPPED: u64 = 1;
const CHAIN_ALARMED: u64 = 2;
const CHAIN_CONFIG: u64 = 3;
const CHAIN_SETTLED: u64 = 1 << 14;
const CHAIN_FENCE: u64 = 1 << 20;
const CHAIN_SESSION: u64 = 1 << 16;
