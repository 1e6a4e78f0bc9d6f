//! A [`Pipeline`] is this member's client of one group: it tracks the leader, and the commands and reads in flight.
//!
//! The frontend pushes commands and reads here, and [`Pipeline::end_turn`] sends them as a batch. While anything is
//! pending, the frontend also calls `tick` every 50 ms, for deadlines and retries. A client's bulk command first waits
//! for its turn in the [`Pacer`], so a later small one can pass it unless it names it as its predecessor.
//!
//! A command stays in the [`Window`] until this member applies or abandons it. Each transmission sends another copy,
//! and the group discards duplicates by session and sequence number.
//!
//! 1. A command is resent only under its own sequence number, so it is executed at most once.
//! 2. A command fails definitely only if it is in no log. Otherwise the client gets the applied result, or an error
//!    with an unknown outcome.
//! 3. What a leader decides by itself is proposed only to its own replica, in the epoch of the decision.
//! 4. A client's command goes to the leader that was known when it arrived. For any other copy, or after a long wait
//!    for the session or in the pacer, the API must first confirm that the client still waits. Otherwise the command
//!    could take effect after that client's next one.
//! 5. A command can name a predecessor in the window, and is skipped at apply unless that is applied. Its copies stop
//!    naming the predecessor once that is applied here. If the predecessor is abandoned instead, so is the command.
//! 6. Time alone does not make a command lost, because it may wait on a busy link. It is lost if a command that was
//!    sent later is applied first. If there is no such command, the pipeline sends an empty one (as in RACK-TLP, RFC
//!    8985).

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use triune_consensus::session::{Seq, SessionId, SessionTable, SessionTag, Verdict};
use triune_consensus::{Index, MachineEffect};
use triune_transport::{Channel, GroupId, Nanos, NodeId};

use super::pacing::{Pacer, Sample};
use super::reads::Reads;
use super::timing::{RESEND_FIRST, TICK, WAIT_MAX};
use super::window::{InternalCommand, Pending, Waiter, Window};
use crate::api::{FIRST_GROUP, Header, Output, RequestError, Resend, Timeline};
use crate::format::command::{Command, ControlOp, Envelope, OpenSession, Probe};
use crate::ids::{CommandId, RequestId, Ticket, is_data_group};
use crate::machine::BulkLimits;
use crate::machine::forward::{Rejection, put_command};
use crate::machine::queues::{ReadKind, RoleState, ToGroup, ToReplica, Turn};
use crate::version::ClusterVersion;

#[derive(Debug)]
pub(super) struct Pipeline {
    group: GroupId,
    /// The role of this member's replica of the group.
    pub(super) role: RoleState,
    /// Whether writes and reads may use the local replica.
    pub(super) is_hosted: bool,
    /// The leader of a data group, according to gossip.
    gossiped_leader: Option<NodeId>,
    /// The header for the replies that the pipeline makes itself.
    pub(super) header: Header,
    /// The cluster version, as this member has applied it. Every new command carries it.
    pub(super) version: ClusterVersion,
    /// The command that opens this run's session.
    identity: OpenSession,
    /// The open session. No command is sent without one.
    pub(super) session: Option<SessionId>,
    /// The earliest time for the next request to open the session. Zero means immediately.
    open_at: Nanos,
    pub(super) window: Window,
    pub(super) pacer: Pacer,
    /// The commands that are applied, but that their store responds to later, by sequence number. They leave the
    /// window, where one slow response would hold back the acknowledgement of all later commands.
    deferred: BTreeMap<u64, WaitingCall>,
    /// The commands to send at the end of this turn.
    unsent: Vec<u64>,
    /// The leader or the session has changed, so the whole window must be sent.
    resend_all: bool,
    /// The latest time at which an applied command was first sent. Earlier copies are no longer in transit (rule 6).
    delivered_until: Nanos,
    /// When commands began to wait for a session or a leader.
    blocked_at: Option<Nanos>,
    /// The kinds of internal command that are in the window.
    internal_commands: BTreeSet<InternalCommand>,
    /// The number of clients' commands that were abandoned.
    pub(super) failed: u64,
    pub(super) reads: Reads,
    /// The frame that is being filled for the leader. It is kept for its allocation.
    buf: BytesMut,
}

/// A client that waits for a command.
#[derive(Clone, Copy, Debug)]
pub(super) struct WaitingCall {
    pub(super) id: RequestId,
    deadline: Nanos,
    /// See [`Timeline::sent_at`].
    pub(super) sent_at: Option<Nanos>,
}

impl Pipeline {
    pub(super) fn new(group: GroupId, identity: OpenSession, bulk: BulkLimits) -> Self {
        Self {
            group,
            role: RoleState::default(),
            is_hosted: !is_data_group(group),
            gossiped_leader: None,
            header: Header::default(),
            version: ClusterVersion::OLDEST,
            identity,
            session: None,
            open_at: Nanos::ZERO,
            window: Window::new(),
            pacer: Pacer::new(bulk),
            deferred: BTreeMap::new(),
            unsent: Vec::new(),
            resend_all: false,
            delivered_until: Nanos::ZERO,
            blocked_at: None,
            internal_commands: BTreeSet::new(),
            failed: 0,
            reads: Reads::new(group, identity.boot),
            buf: BytesMut::new(),
        }
    }

    /// Queues a command and returns its sequence number.
    pub(super) fn push(&mut self, mut pending: Pending) -> u64 {
        let envelope = &mut pending.command.envelope;
        envelope.version = envelope.version.max(self.version).max(ClusterVersion::ATOMIC_COMMIT);
        // A client that has just called is still waiting. So the first copy needs no confirmation, if it goes to the
        // leader that is known now (rule 4).
        pending.confirmed_in = self.role.leader.is_some().then_some(self.role.epoch);
        if let Waiter::Internal(kind) = pending.waiter {
            self.internal_commands.insert(kind);
        }
        if pending.is_held {
            self.pacer.hold(pending.paced(self.window.next_seq()));
        }
        let seq = self.window.push(pending);
        self.unsent.push(seq);
        seq
    }

    /// Queues a command that is applied only after that of the call `previous` (rule 5).
    pub(super) fn push_after(&mut self, previous: RequestId, mut pending: Pending) -> Result<(), RequestError> {
        // A call that has left the window may have been rejected, and its client may be about to retry it.
        let before = self.window.find_recent(previous, Envelope::FOLLOWS_MAX.into()).ok_or(RequestError::Busy)?;
        let seq = self.window.next_seq();
        let predecessor = self.window.get_mut(before).filter(|it| it.successor.is_none()).ok_or(RequestError::Busy)?;
        predecessor.successor = Some(seq);
        pending.is_held |= predecessor.is_held;
        pending.command.envelope.follows = (seq - before) as u16;
        self.push(pending);
        Ok(())
    }

    /// The group's leader, as far as this member knows. Requests to the leader use this, because they need no local
    /// replica. Commands use `role.leader` instead: only the local replica's apply can complete them.
    pub(super) fn leader(&self) -> Option<NodeId> {
        // The replica of a member that has left the group may never learn of later leaders.
        let trusts_replica = self.is_hosted || self.role.leads();
        if trusts_replica { self.role.leader.or(self.gossiped_leader) } else { self.gossiped_leader }
    }

    /// Sets the leader from gossip. The leader requests that wait for a leader are resent immediately.
    pub(super) fn set_gossiped_leader(&mut self, leader: Option<NodeId>) {
        self.gossiped_leader = leader;
        self.reads.on_new_leader();
    }

    /// Starts or stops serving a data group. The pipeline outlives the replica: a later one uses the same session, so
    /// the sequence numbers must continue.
    pub(super) fn set_hosted(&mut self, turn: &mut Turn<'_>, is_hosted: bool) {
        if self.is_hosted != is_hosted {
            self.is_hosted = is_hosted;
            turn.output(Output::Hosting { group: self.group, is_hosted });
        }
        if !is_hosted {
            let error = RequestError::NotHosted(self.group);
            self.abandon_deferred(turn, |_| true, Some(&RequestError::Unknown));
            // A command that was sent may be in the log. Only the others get a definite error.
            self.fail_matching(turn, |pending| pending.tries > 0, &RequestError::Unknown);
            self.fail_matching(turn, |_| true, &error);
            // A leader request is served by the leader and not from the local state, so it can continue without a
            // replica.
            let local = self.reads.remove(|read| !matches!(read.kind, ReadKind::LeaderRequest(_)));
            self.reject_reads(turn, local, &error);
        }
    }

    pub(super) fn is_pending(&self, kind: InternalCommand) -> bool {
        self.internal_commands.contains(&kind)
    }

    /// The number of commands and reads without a response.
    pub(super) fn waiting(&self) -> usize {
        self.window.len() + self.deferred.len() + self.reads.len()
    }

    pub(super) fn needs_ticks(&self) -> bool {
        self.waiting() > 0 || self.needs_session()
    }

    /// Whether something can be sent immediately.
    pub(super) fn wants_turn(&self) -> bool {
        let can_send = self.session.is_some() && self.role.leader.is_some();
        let has_commands = self.resend_all || !self.unsent.is_empty() || self.pacer.can_release();
        (can_send && has_commands) || self.reads.wants_turn()
    }

    /// Sends everything that this turn has batched.
    pub(super) fn end_turn(&mut self, turn: &mut Turn<'_>) {
        if self.needs_session() && turn.now >= self.open_at {
            self.open_at = turn.now.after(RESEND_FIRST);
            let envelope = Envelope { group: self.group, ..Envelope::default() };
            self.forward(turn, vec![Command::new(envelope, ControlOp::OpenSession(self.identity).encode())]);
        }
        self.send_commands(turn);
        self.reads.end_turn(turn, RoleState { leader: self.leader(), ..self.role });
    }

    /// Fails expired calls, and retransmits what may be lost.
    pub(super) fn tick(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        self.expire(turn, now);
        self.pacer.tick(now);
        self.unsent.extend(self.window.find(|pending| pending.needs_retry));
        // A leader's commands reach the local replica without a frame, so they cannot be lost.
        if !self.role.leads() {
            self.detect_losses(now);
        }
        self.reads.retry_failed();
    }

    /// Queues the overdue commands that are lost, and a loss probe if others may be (rule 6).
    fn detect_losses(&mut self, now: Nanos) {
        let is_overdue = |pending: &Pending| pending.tries > 0 && now >= overdue_at(pending);
        let mut needs_probe = false;
        for seq in self.window.find(is_overdue) {
            let Some(pending) = self.window.get_mut(seq) else { continue };
            if pending.sent_at < self.delivered_until || pending.waiter == Waiter::Internal(InternalCommand::LossProbe)
            {
                self.unsent.push(seq);
            } else {
                needs_probe = true;
            }
        }
        if needs_probe && !self.is_pending(InternalCommand::LossProbe) {
            let probe = ControlOp::Probe(Probe::default()).encode();
            self.push(Pending::new(Waiter::Internal(InternalCommand::LossProbe), probe, now.after(WAIT_MAX)));
        }
    }

    /// Fails everything whose deadline is not after `until`.
    pub(super) fn expire(&mut self, turn: &mut Turn<'_>, until: Nanos) {
        self.expire_commands(turn, until);
        let expired = self.reads.remove(|read| read.deadline <= until);
        self.reject_reads(turn, expired, &RequestError::TimedOut);
    }

    /// Fails everything that waits for this member to apply an entry. Only the requests to the leader continue.
    pub(super) fn expire_local(&mut self, turn: &mut Turn<'_>) {
        self.expire_commands(turn, Nanos::MAX);
        let local = self.reads.remove(|read| !matches!(read.kind, ReadKind::LeaderRequest(_)));
        self.reject_reads(turn, local, &RequestError::TimedOut);
    }

    fn expire_commands(&mut self, turn: &mut Turn<'_>, until: Nanos) {
        // The outcome of a command that was sent is unknown. One that was never sent gets a definite error (rule 2).
        self.fail_matching(turn, |pending| pending.deadline <= until && pending.tries > 0, &RequestError::TimedOut);
        self.fail_matching(turn, |pending| pending.deadline <= until, &RequestError::NeverProposed);
        self.abandon_deferred(turn, |call| call.deadline <= until, Some(&RequestError::TimedOut));
    }

    /// Drops the calls whose clients have disconnected, without a reply.
    pub(super) fn cancel(&mut self, turn: &mut Turn<'_>, tickets: &BTreeSet<Ticket>) {
        let is_cancelled = |p: &Pending| matches!(p.waiter, Waiter::Call(id) if tickets.contains(&Ticket::Call(id)));
        let mut successors = Vec::new();
        for seq in self.window.find(is_cancelled) {
            successors.extend(self.successor_of(seq));
            self.take(seq);
        }
        for seq in successors {
            self.fail(turn, seq, &RequestError::Unknown);
        }
        self.abandon_deferred(turn, |call| tickets.contains(&Ticket::Call(call.id)), None);
        self.reads.remove(|read| tickets.contains(&read.ticket));
    }

    /// Fails all calls, because the member has left its cluster. `Ended` leaves the outcome open, and is for the
    /// commands that were sent. `Stopped` says that the call had no effect.
    pub(super) fn stop(&mut self, turn: &mut Turn<'_>) {
        self.abandon_deferred(turn, |_| true, Some(&RequestError::Ended));
        self.fail_matching(turn, |pending| pending.tries > 0, &RequestError::Ended);
        self.fail_matching(turn, |_| true, &RequestError::Stopped);
        let all = self.reads.remove(|_| true);
        self.reject_reads(turn, all, &RequestError::Stopped);
    }

    /// Removes a command that has its result. Returns its call, if a client waits for it.
    pub(super) fn take_answered(&mut self, turn: &Turn<'_>, id: CommandId) -> Option<WaitingCall> {
        if !self.is_own(id) {
            return None;
        }
        match self.take_applied(turn, id.seq) {
            Some(call) => Some(call),
            None => self.deferred.remove(&id.seq),
        }
    }

    /// Moves an applied command out of the window, to wait for its response. If no client waits, the store is notified.
    pub(super) fn on_deferred(&mut self, turn: &mut Turn<'_>, id: CommandId) {
        if self.is_own(id)
            && let Some(call) = self.take_applied(turn, id.seq)
        {
            self.deferred.insert(id.seq, call);
        } else {
            // The number needs no session. The state machine reports only commands of the session that it knows as this
            // member's, and it reports a change of the session through the same queue.
            turn.push_group(self.group, ToGroup::Abandon(id.seq));
        }
    }

    /// Like [`Self::on_deferred`], for a command whose response needs long local work. Like a read that has begun, it
    /// has no deadline from now on.
    pub(super) fn on_reading(&mut self, turn: &mut Turn<'_>, id: CommandId) {
        self.on_deferred(turn, id);
        if self.is_own(id)
            && let Some(call) = self.deferred.get_mut(&id.seq)
        {
            call.deadline = Nanos::MAX;
        }
    }

    /// Handles a copy of a command that the leader has not logged. Session 0 marks a command without a session, such as
    /// the request to open one.
    pub(super) fn on_rejected(&mut self, turn: &mut Turn<'_>, id: CommandId, why: Rejection) {
        if id.session == 0 {
            // Retry after a tick. The member that rejected may remain the known leader for a while, so an immediate
            // retry would spin.
            self.open_at = turn.now.after(TICK);
        }
        if !self.is_own(id) {
            return;
        }
        let Some(pending) = self.window.get_mut(id.seq) else { return };
        // If the only copy was rejected, the command is in no log, so its client can get a definite `Busy` (rule 2). In
        // any other case the next tick resends it.
        if why == Rejection::Busy && pending.tries == 1 && matches!(pending.waiter, Waiter::Call(_)) {
            self.fail(turn, id.seq, &RequestError::Busy);
        } else {
            pending.needs_retry = true;
        }
    }

    /// Handles a copy that came before its predecessor. That one was probably lost, so the next tick resends both.
    pub(super) fn on_early(&mut self, id: CommandId) {
        if !self.is_own(id) {
            return;
        }
        let Some(pending) = self.window.get_mut(id.seq) else { return };
        pending.needs_retry = true;
        if let Some(predecessor) = pending.command.envelope.predecessor().and_then(|seq| self.window.get_mut(seq)) {
            predecessor.needs_retry = true;
        }
    }

    /// Queues the commands whose clients the API has found still waiting.
    pub(super) fn on_resend(&mut self, resend: &Resend) {
        for (_, seq) in &resend.calls {
            // Only a command that is still held back is released. Each tick queries the API again, so a second response
            // can arrive after the copy was sent. It must not release another copy.
            if let Some(pending) = self.window.get_mut(*seq).filter(|pending| pending.needs_retry) {
                pending.confirmed_in = Some(resend.epoch);
                pending.needs_retry = false;
                self.unsent.push(*seq);
            }
        }
    }

    /// Handles a change of the leader: what this member decided in an earlier term is invalid, and the rest is resent.
    pub(super) fn on_role(&mut self, turn: &mut Turn<'_>, role: RoleState) {
        let before = std::mem::replace(&mut self.role, role);
        let is_unchanged = before.role == role.role && before.leader == role.leader && before.epoch == role.epoch;
        if is_unchanged {
            return;
        }
        // `decided_in` marks a command that this member decided as the leader of that epoch (rule 3).
        self.fail_matching(
            turn,
            |pending| pending.decided_in.is_some_and(|epoch| !role.leads_in(epoch)),
            &RequestError::Unknown,
        );
        if role.leader.is_some() {
            self.resend_all = true;
            self.open_at = Nanos::ZERO;
            self.reads.on_new_leader();
        }
    }

    /// Handles the opening of this member's session, or its end (`None`). The window is resent in the new session.
    pub(super) fn on_session(&mut self, turn: &mut Turn<'_>, session: Option<SessionId>) {
        if self.session != session {
            // The commands in `deferred` took effect in the old session, and their responses are lost. Those in the
            // window did not, or the local apply would have completed them. So they are safe to resend.
            self.abandon_deferred(turn, |_| true, Some(&RequestError::Unknown));
            self.session = session;
            self.resend_all = true;
            self.open_at = Nanos::ZERO;
        }
    }

    /// Abandons the commands that an installed snapshot may include, because their results are lost.
    pub(super) fn on_installed(&mut self, turn: &mut Turn<'_>, session: Option<SessionId>, mut sessions: SessionTable) {
        self.abandon_deferred(turn, |_| true, Some(&RequestError::Unknown));
        // A command that was sent may keep waiting only if the snapshot has the same session, and has not applied the
        // command.
        let same_session = session.filter(|_| self.session == session);
        for seq in self.window.find(|pending| pending.tries > 0) {
            let tag = same_session.map(|session| SessionTag { session, seq: Seq(seq), acked_below: Seq(0) });
            // `check` records the command as applied at the given index. `sessions` is a copy that is dropped here, so
            // only the verdict matters, and the index is arbitrary.
            let is_unapplied = tag.is_some_and(|tag| sessions.check(Index(u64::MAX), tag) == Verdict::Fresh);
            if !is_unapplied {
                self.fail(turn, seq, &RequestError::Unknown);
            }
        }
        self.on_session(turn, session);
    }

    pub(super) fn check_invariants(&self) {
        self.window.check_invariants();
        assert_eq!(self.window.find(|pending| pending.is_held), self.pacer.held(), "the pacer holds other commands");
    }

    fn is_own(&self, id: CommandId) -> bool {
        self.session == Some(SessionId(id.session))
    }

    /// Group 0's session is opened at startup. The others are opened on first use, so that idle groups stay quiescent.
    fn needs_session(&self) -> bool {
        self.session.is_none() && self.role.leader.is_some() && (self.group == FIRST_GROUP || self.window.len() > 0)
    }

    /// Removes a command from the window. Returns its call, if a client waits for it.
    fn take(&mut self, seq: u64) -> Option<WaitingCall> {
        let pending = self.window.take(seq)?;
        self.pacer.remove(pending.paced(seq));
        let Pending { waiter, deadline, first_sent, .. } = pending;
        match waiter {
            Waiter::Call(id) => return Some(WaitingCall { id, deadline, sent_at: first_sent.map(|(_, at)| at) }),
            Waiter::Internal(kind) => {
                self.internal_commands.remove(&kind);
            }
            Waiter::Nobody => {}
        }
        None
    }

    /// Like [`Self::take`], for a command that is applied. Its successor no longer depends on it.
    fn take_applied(&mut self, turn: &Turn<'_>, seq: u64) -> Option<WaitingCall> {
        let pending = self.window.get_mut(seq)?;
        if let Some((_, sent_at)) = pending.first_sent {
            self.delivered_until = self.delivered_until.max(sent_at);
        }
        // With several copies, it is unknown which one was applied (Karn's algorithm, RFC 6298, section 3).
        if pending.tries == 1 {
            let latency = turn.now.since(pending.sent_at);
            let sample = Sample { now: turn.now, latency, applied_bytes: turn.queues.applied_bytes };
            self.pacer.observe(pending.paced(seq), sample);
        }
        if let Some(successor) = self.successor_of(seq).and_then(|seq| self.window.get_mut(seq)) {
            successor.command.envelope.follows = 0;
        }
        self.take(seq)
    }

    fn successor_of(&mut self, seq: u64) -> Option<u64> {
        self.window.get_mut(seq)?.successor
    }

    /// Stops waiting for the selected deferred responses, and fails their calls with the error, if there is one.
    fn abandon_deferred(
        &mut self,
        turn: &mut Turn<'_>,
        which: impl Fn(WaitingCall) -> bool,
        error: Option<&RequestError>,
    ) {
        for (seq, WaitingCall { id, .. }) in self.deferred.extract_if(.., |_, call| which(*call)) {
            turn.push_group(self.group, ToGroup::Abandon(seq));
            if let Some(error) = error {
                turn.reply(id, self.header, Err(error.clone()));
            }
        }
    }

    /// Fails a command and its successors. A definite failure is true for those too: all their copies name a command
    /// that is in no log.
    fn fail(&mut self, turn: &mut Turn<'_>, first: u64, error: &RequestError) {
        let mut next = Some(first);
        while let Some(seq) = next {
            next = self.successor_of(seq);
            if let Some(WaitingCall { id, sent_at, .. }) = self.take(seq) {
                self.failed += 1;
                turn.reply_timed(id, self.header, Err(error.clone()), Timeline { sent_at, ..Timeline::default() });
            }
        }
    }

    /// Removes the selected commands from the window, and fails their calls with this error.
    fn fail_matching(&mut self, turn: &mut Turn<'_>, which: impl Fn(&Pending) -> bool, error: &RequestError) {
        for seq in self.window.find(which) {
            self.fail(turn, seq, error);
        }
    }

    fn reject_reads(&self, turn: &mut Turn<'_>, tickets: Vec<Ticket>, error: &RequestError) {
        for ticket in tickets {
            if let Ticket::Call(id) = ticket {
                turn.reply(id, self.header, Err(error.clone()));
            }
        }
    }

    /// Sends the commands that are due. Those that need their client's confirmation go to the API instead (rule 4).
    fn send_commands(&mut self, turn: &mut Turn<'_>) {
        let (Some(session), Some(_)) = (self.session, self.role.leader) else {
            // Nothing can be sent without a session and a leader. The whole window is sent when there are both.
            if !self.unsent.is_empty() {
                self.unsent.clear();
                self.resend_all = true;
                self.blocked_at.get_or_insert(turn.now);
            }
            return;
        };
        // Commands that have waited long for a session or a leader need confirmation (rule 4). A short wait is exempt.
        // Most sessions open on first use, so a first command waits for one round trip. A client that sends and closes,
        // like `nc`, may have disconnected by then, and checking with the API would drop its write.
        let has_waited = self.blocked_at.take().is_some_and(|at| turn.now >= at.after(RESEND_FIRST));
        if std::mem::take(&mut self.resend_all) {
            self.unsent = self.window.find(|_| true);
        }
        self.release_held(turn.now);
        let group = self.group;
        let acked_below = self.window.acked_below();
        let mut commands = Vec::with_capacity(self.unsent.len());
        let mut to_confirm = Resend { group, epoch: self.role.epoch, calls: Vec::new() };
        // A tick and the API's response can name the same command.
        self.unsent.sort_unstable();
        self.unsent.dedup();
        for seq in self.unsent.drain(..) {
            let Some(pending) = self.window.get_mut(seq).filter(|pending| !pending.is_held) else { continue };
            if let Waiter::Call(id) = pending.waiter {
                // The call itself, or a response of the API, has confirmed that the client waits. A confirmation is
                // valid for one copy, so it is consumed.
                let confirmed_in = pending.confirmed_in.take();
                // Without a valid confirmation, the command is held back until the API confirms it. `needs_retry` makes
                // each tick return here until `on_resend` clears it.
                if confirmed_in != Some(to_confirm.epoch) || has_waited {
                    pending.needs_retry = true;
                    // The deadline may have passed since the last tick, for example while the process was suspended.
                    // The next tick fails such a call, so it must not be confirmed and sent.
                    if turn.now < pending.deadline {
                        to_confirm.calls.push((id, seq));
                    }
                    continue;
                }
            }
            pending.sent_at = turn.now;
            // A slow leader gets further copies, but it has had the command since the first.
            if pending.first_sent.is_none_or(|(epoch, _)| epoch != self.role.epoch) {
                pending.first_sent = Some((self.role.epoch, turn.now));
            }
            pending.tries += 1;
            pending.needs_retry = false;
            let id = CommandId { session: session.0, seq };
            pending.command.envelope = Envelope { group, id, acked_below, ..pending.command.envelope };
            commands.push(pending.command.clone());
        }
        if !commands.is_empty() {
            self.forward(turn, commands);
        }
        if !to_confirm.calls.is_empty() {
            turn.output(Output::Resend(to_confirm));
        }
    }

    /// Queues the held commands whose turn has come.
    fn release_held(&mut self, now: Nanos) {
        while let Some(seq) = self.pacer.release(now) {
            let pending = self.window.get_mut(seq).expect("a held command is in the window");
            pending.is_held = false;
            // Its client may have gone elsewhere meanwhile (rule 4).
            if now.since(pending.received_at) >= RESEND_FIRST {
                pending.confirmed_in = None;
            }
            self.unsent.push(seq);
        }
    }

    /// Passes commands to the leader, which may be the local replica.
    fn forward(&mut self, turn: &mut Turn<'_>, commands: Vec<Command>) {
        if self.role.leads() {
            return turn.push_replica(self.group, ToReplica::Propose { from: None, commands });
        }
        let Some(to) = self.role.leader else { return };
        let mut send = |buf: &mut BytesMut| {
            turn.out.push(MachineEffect::Send { to, channel: Channel::Forward, frame: buf.split().freeze().into() });
        };
        for command in &commands {
            if !self.buf.is_empty() && self.buf.len() + command.bytes() > FRAME_BYTES {
                send(&mut self.buf);
            }
            put_command(&mut self.buf, command);
        }
        send(&mut self.buf);
    }
}

/// When a pending command may be lost. Later ones can also overtake a command while the leader prepares it, so a large
/// one gets more time.
fn overdue_at(pending: &Pending) -> Nanos {
    let first = RESEND_FIRST.0 * (1 + pending.command.bytes() / RESEND_STEP_BYTES) as u64;
    // The wait doubles with each further copy, up to eight times the first.
    pending.sent_at.after(Nanos(first << pending.tries.saturating_sub(1).min(3)))
}

/// A command waits another [`RESEND_FIRST`] for each multiple of this size.
const RESEND_STEP_BYTES: usize = 4 << 20;
/// Bytes of commands in one frame. A larger command travels alone.
const FRAME_BYTES: usize = 1 << 20;
