//! Steps one replica and passes its writes, notifications and messages to the observer.
//!
//! It also schedules what the replica then waits for, and records the results of client calls for the linearizability
//! check.

use bytes::BytesMut;
use triune_sim::Rejected;
use triune_sim::checker::register::{RegisterOp, RegisterRet, Seen};
use triune_transport::{Nanos, NodeId};

use super::{Call, Event, Frame, Member, Notification, Observation, Simulation, value_of};
use crate::invariants::{Cluster, Model, Subject};
use crate::{
    AdminError, AdminId, AdminOp, Entry, Input, IoSeq, ProposalId, ProposeOutcome, Role, SnapshotDescriptor, Wake, Wire,
};

impl<S: Subject> Simulation<S> {
    /// Gives one input to a member, checks the result, and sends its messages.
    pub(super) fn step(&mut self, id: NodeId, input: Input<S::Msg>) {
        let Some(member) = self.members.0.get_mut(&id).filter(|member| member.node.is_up()) else {
            return;
        };

        self.steps += 1;
        let kind = kind_of(&input);
        let woken_by = woken_by(&input);
        if let Some(sink) = &mut self.sink {
            sink(self.now, Observation::Input { node: id, input: &input });
        }

        let before = member.node.up().state();
        let mut out = std::mem::take(&mut self.out);
        member.node.step(member.clock.now_at(self.now), input, &mut out);
        let replica = member.node.up();
        let after = replica.state();
        self.trace.event(self.now, id, kind, &(after.epoch, after.last, after.commit, after.applied));
        if let Some(sink) = &mut self.sink {
            let first_message = self.messages;
            sink(self.now, Observation::Step { node: id, before, after, output: &out, first_message });
        }

        if after.role == Role::Leader && before.role != Role::Leader {
            self.counters.hit("leader changes");
        }
        if before.role == Role::Leader && after.role != Role::Leader && after.epoch == before.epoch {
            self.counters.hit("leaders that stepped down without quorum");
        }
        for batch in &out.writes {
            self.observer.written(id, replica, batch);
            if batch.truncate_from.is_some() {
                self.counters.hit("truncations");
            }
        }

        // The observer checks an install against the replica's commit index from before the step, so this precedes
        // `stepped`.
        for notification in &out.notifications {
            if let Notification::Installed(descriptor) = notification {
                self.on_installed(id, descriptor);
            }
        }
        self.observer.stepped(id, &self.members);
        if after.role == Role::Leader {
            self.check_leases(id);
        }
        if let Err(reason) = self.model.stepped(id, self.members.at(id).node.up(), &out.writes) {
            panic!("refinement: {id}: {reason}");
        }

        out.writes.clear();
        for notification in out.notifications.drain(..) {
            self.on_notification(id, notification);
        }

        let mut deliveries = Vec::new();
        for (to, channel, msg) in out.sends.drain(..) {
            self.observer.sent(id, to, &msg, &self.members);
            let member = self.members.at_mut(id);
            let local = member.clock.now_at(self.now);
            member.beat.sent(local, to);
            let msg = if self.uses_codec { encode_and_decode(&msg) } else { msg };
            let frame = Frame::Replica(self.messages, msg);
            self.messages += 1;
            // As in the driver, a rejected frame is lost and its session continues.
            let sent = self.net.send(self.now, id, to, channel, frame, &mut deliveries);
            if let Err(Rejected::Full(_)) = sent {
                self.counters.hit("frames rejected by a full queue");
            }
        }

        self.schedule(deliveries);
        self.out = out;
        self.serve_applied_reads(id);
        self.track_quiescence(id, woken_by);
        self.schedule_member(id);
    }

    /// Checks that of `leader` and any other leader, the earlier one has no lease by its own clock. A step of either
    /// can break this: the later one is elected, or the earlier one receives a delayed promise.
    ///
    /// Leaders with different configurations are left out. The earlier one may have promises from voters that are
    /// replaced already, but it then serves no reads.
    fn check_leases(&self, leader: NodeId) {
        let member = self.members.at(leader);
        let leads = |other: &&Member<S>| other.node.is_up() && other.node.up().state().role == Role::Leader;
        for other in self.members.0.values().filter(|other| other.node.id() != leader).filter(leads) {
            let is_later = other.node.up().state().epoch > member.node.up().state().epoch;
            let (earlier, later) = if is_later { (member, other) } else { (other, member) };
            if earlier.node.up().configuration() == later.node.up().configuration() {
                let has_ended = earlier.node.up().lease().is_none_or(|until| until <= earlier.clock.now_at(self.now));
                assert!(has_ended, "{} leads while the lease of {} lasts", later.node.id(), earlier.node.id());
            }
        }
    }

    pub(super) fn on_sync(&mut self, id: NodeId) {
        let member = self.members.at_mut(id);
        member.syncing = false;
        // One sync covers what was written when it began; sometimes more was written since.
        let count = self.rng.range(1, member.node.pending.len() as u64) as usize;
        if let Some(seq) = self.make_durable(id, count) {
            self.step(id, Input::Persisted(seq));
        }
    }

    /// Makes a member's first `count` pending writes durable, one by one, so that the observer sees each state of the
    /// disk. Returns the last.
    pub(super) fn make_durable(&mut self, id: NodeId, count: usize) -> Option<IoSeq> {
        let mut last = None;
        for _ in 0..count {
            let node = &mut self.members.at_mut(id).node;
            if let (Some(sink), Some(batch)) = (&mut self.sink, node.pending.front()) {
                sink(self.now, Observation::Durable { node: id, batch });
            }
            last = node.sync(1).or(last);
            self.observer.durable(id, &node.image);
            self.model.durable(id, &node.image);
        }
        last
    }

    /// Schedules the events that a member waits for: its timer, its next sync and its local inputs.
    pub(super) fn schedule_member(&mut self, id: NodeId) {
        let member = self.members.at_mut(id);
        let Some(replica) = member.node.replica.as_ref() else {
            return;
        };

        let incarnation = member.incarnation;
        if let Some(deadline) = replica.next_deadline().into_iter().chain(member.beat.next_deadline()).min() {
            let at = member.clock.true_time_of(deadline).max(self.now);
            if member.timer_at.is_none_or(|armed| at < armed) {
                member.timer_at = Some(at);
                self.queue.push(at, Event::Timer(id, incarnation));
            }
        }
        if !member.syncing && !member.node.pending.is_empty() {
            member.syncing = true;
            self.queue.push(self.now.after(self.rng.exponential(self.sync_mean)), Event::Sync(id, incarnation));
        }

        while member.locals < member.node.local.len() {
            member.locals += 1;
            let delay = self.rng.exponential(Nanos::from_micros(100));
            self.queue.push(self.now.after(delay), Event::Local(id, incarnation));
        }
    }

    fn on_notification(&mut self, id: NodeId, notification: Notification) {
        match notification {
            Notification::Applied(entry) => self.on_applied(id, &entry),
            Notification::Reply(ProposalId(op), ProposeOutcome::Accepted(position)) => {
                self.accepted_writes.insert((id, position.index), (position, op));
            }
            // A rejected write is in no log, so the history leaves it out.
            Notification::Reply(ProposalId(op), _) => {
                self.history.remove(&op);
            }
            Notification::Read(read, Ok(index)) => {
                let (_, op) = self.reads.remove(&read).expect("a read is answered once");
                self.observer.read(id, op.began_at, index);
                self.members.at_mut(id).reads_awaiting_apply.push((index, op));
                if self.members.replica(id).is_some_and(|replica| replica.state().role != Role::Leader) {
                    self.counters.hit("reads served by followers");
                }
            }
            Notification::Read(read, Err(_)) => {
                self.reads.remove(&read).expect("a read is answered once");
            }
            Notification::Admin(AdminId(request), Ok(())) => {
                let change = self.pending_changes.remove(&request);
                self.counters.hit(change.unwrap_or("transfers"));
            }
            Notification::Admin(AdminId(request), Err(AdminError::NoQuorum)) => {
                self.pending_changes.remove(&request);
                self.counters.hit("removals rejected for lack of a quorum");
            }
            // Simulated disks never lose durable writes, so this report is false.
            Notification::LogLost => panic!("{id:?} wrongly reports lost entries"),
            Notification::Role(_)
            | Notification::Admin(..)
            | Notification::Installed(_)
            | Notification::Released(_) => {}
        }
    }

    fn on_applied(&mut self, id: NodeId, entry: &Entry) {
        self.observer.applied(id, entry);
        let index = entry.position.index;
        if let Some(value) = value_of(entry) {
            assert!(value <= self.next_id, "G2: {id} applies {value}, which was never proposed");
            let first = *self.applied_at.entry(value).or_insert(index);
            assert_eq!(first, index, "G2: {value} is delivered twice");
        }
        // A write is acknowledged when the member that accepted it applies it. Another epoch at its index means that a
        // later leader replaced it.
        if let Some((position, op)) = self.accepted_writes.remove(&(id, index))
            && position == entry.position
        {
            let ret = RegisterRet::Put { revision: i64::try_from(index.0).ok() };
            self.history.get_mut(&op).expect("a call that was made").ret = Some((self.now, ret));
            self.acked_max = self.acked_max.max(op);
            self.counters.hit("writes acknowledged");
        }
    }

    fn on_installed(&mut self, id: NodeId, descriptor: &SnapshotDescriptor) {
        self.observer.installed(id, descriptor);
        if let Err(reason) = self.model.installed(id, descriptor) {
            panic!("refinement: {id}: {reason}");
        }
        self.counters.hit("snapshot installs");
    }

    /// Serves reads whose index is applied.
    fn serve_applied_reads(&mut self, id: NodeId) {
        let member = self.members.at_mut(id);
        let machine = &member.node.machine;
        let applied = machine.descriptor.position.index;
        let first = *self.digests.entry(applied).or_insert(machine.digest);
        assert_eq!(first, machine.digest, "G8: {id} differs from another that has applied {applied:?}");
        for (_, op) in member.reads_awaiting_apply.extract_if(.., |(index, _)| *index <= applied) {
            let value = machine.value(op.key);
            // Writes use ids from 1, so 0 means that the register was never written.
            let seen = (value != 0).then_some(Seen { value, mod_revision: None, version: None });
            let call = Call {
                client: op.id,
                call: op.call,
                op: (op.key, RegisterOp::Get),
                ret: Some((self.now, RegisterRet::Get(seen))),
            };
            self.history.insert(op.id, call);
        }
    }
}

/// Passes a message through its codec, and checks that it arrives unchanged.
fn encode_and_decode<M: Wire>(msg: &M) -> M {
    let mut frame = BytesMut::with_capacity(msg.encoded_len());
    msg.encode(&mut frame);
    let read = M::decode(frame.freeze()).expect("an encoded message decodes");
    assert_eq!(read, *msg, "a message changed in encoding");
    read
}

pub(super) const fn kind_of<M>(input: &Input<M>) -> &'static str {
    match input {
        Input::Message { .. } => "message",
        Input::Timeout => "timeout",
        Input::Propose(_) => "propose",
        Input::Waiting { .. } => "waiting",
        Input::Read(_) => "read",
        Input::LeaseRead(_) => "lease read",
        Input::Admin { .. } => "admin",
        Input::Persisted(_) => "persisted",
        Input::Applied { .. } => "applied",
        Input::Compact { .. } => "compact",
        Input::ForceCompact { .. } => "squeeze",
        Input::Entries { .. } => "entries",
        Input::Snapshot(_) => "snapshot",
        Input::Link { .. } => "link",
        Input::CrashHint(_) => "hint",
        Input::Lease => "lease",
        Input::Wake(_) => "wake",
        Input::IoFailed => "failed",
    }
}

/// The reason why this input wakes a quiescent replica, if it does.
const fn woken_by<M>(input: &Input<M>) -> Option<&'static str> {
    match input {
        Input::Wake(Wake::Silent(_)) => Some("woken by silence"),
        Input::Wake(Wake::Heard(_)) => Some("woken by a return"),
        Input::Propose(_) => Some("woken by a proposal"),
        Input::Read(_) | Input::LeaseRead(_) => Some("woken by a read"),
        Input::Link { .. } => Some("woken by a link"),
        Input::Admin { op: AdminOp::Change { .. }, .. } => Some("woken by a change of members"),
        _ => None,
    }
}
