//! The shell of a simulated member: executes its effects on the disk, the store and the network, and passes its replies
//! to the clients.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_consensus::{MachineEffect, MachineInput, Role};
use triune_kv::internal::mvcc;
use triune_kv::internal::store::{self as kv, WatchRequest};
use triune_member::api::{Consistency, Fatal, Header, Output, Request, RequestError, RequestId};
use triune_sim::checker::order::Revision;
use triune_sim::{Delivery, NetEvent};
use triune_storage::{IoSeq, ReadError, StreamId as Stream, WalError};
use triune_transport::{GroupId, Nanos};

use super::listeners::LEADER_STREAM;
use super::{Ev, OF_MOVES, Simulation};
use crate::member::clients::{Kind, event_of};
use crate::member::clocks::Clocks;
use crate::member::node::{Job, Node, is_tombstone};
use crate::member::typed::{Reply, read_call};

impl Simulation {
    pub(super) fn execute(&mut self, n: usize, effects: Vec<MachineEffect<Output>>) -> Result<(), String> {
        for effect in effects {
            if self.nodes[n].member.is_none() {
                return Ok(());
            }
            match effect {
                MachineEffect::Persist(batch) => {
                    self.trace.event(self.now, self.nodes[n].id, "persist", &batch.seq);
                    if let Some(recorder) = &mut self.recorder {
                        recorder.written(n, &batch);
                    }
                    self.check_erasure(n, &batch)?;
                    if let Some(archiver) = &mut self.archiver {
                        archiver.observe_write(self.now, &batch);
                    }
                    self.nodes[n].writes.push(batch);
                    if self.nodes[n].syncing.is_empty() {
                        let at = self.now.after(Nanos::from_micros(self.rng.range(1, 50)));
                        self.events.push(at, Ev::Write { n, life: self.nodes[n].life });
                    }
                }
                MachineEffect::Send { to, channel, frame } => {
                    if channel == triune_transport::Channel::Forward {
                        self.counters.hit("forwarded frame");
                    }
                    let mut out = Vec::new();
                    let from = self.nodes[n].id;
                    self.trace.event(self.now, from, "send", &(to, channel, frame.len()));
                    let frame = frame.into_bytes();
                    if let Some(recorder) = &mut self.recorder {
                        recorder.sent(self.now, n, to, channel, &frame);
                    }
                    self.check_sender(n, &frame)?;
                    if self.net.send_bytes(self.now, from, to, channel, frame, &mut out).is_err() {
                        self.counters.hit("frame rejected");
                        self.trace.event(self.now, from, "refused", &to);
                    }
                    self.deliveries(out);
                }
                MachineEffect::Fetch { group, req, first, last, bytes_max } => {
                    let reader = self.nodes[n].wal.as_ref().expect("it lives").reader();
                    let entries = match reader.read(Stream(group.0), first..=last, bytes_max) {
                        Ok(entries) => (!entries.is_empty()).then_some(entries),
                        Err(ReadError::Released { .. } | ReadError::Absent { .. }) => None,
                        Err(error) => return Err(format!("{}: {error}", self.nodes[n].name)),
                    };
                    let at = self.now.after(Nanos::from_micros(self.rng.range(10, 2_000)));
                    let input = MachineInput::Fetched { group, req, entries };
                    self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input });
                }
                MachineEffect::Release { group, upto } => {
                    self.nodes[n].wal.as_mut().expect("it lives").release(Stream(group.0), upto);
                }
                MachineEffect::Purge => {
                    let node = &mut self.nodes[n];
                    node.files.begin_purge();
                    // A purge syncs, so it must not cut short a sync that the disk delays.
                    if node.syncing.is_empty() && node.wal.as_mut().expect("it lives").purge().is_err() {
                        self.counters.hit("failed write");
                        return self.poisoned(n);
                    }
                }
                MachineEffect::Output(output) => self.output(n, output)?,
                _ => return Err("an effect this simulation does not know".into()),
            }
        }
        Ok(())
    }

    fn reply(
        &mut self,
        n: usize,
        id: RequestId,
        header: Header,
        result: Result<Reply, RequestError>,
    ) -> Result<(), String> {
        self.counters.add(OF_MOVES[5], matches!(result, Err(RequestError::NotHosted(_))).into());
        match result {
            result if self.moves.waits_for(id) => self.move_answered(n, id, &result),
            result if self.archiver.as_ref().is_some_and(|archiver| archiver.waits_for(id)) => {
                self.cut_answered(result)
            }
            result if self.joins.contains_key(&id) => {
                let (node, disk) = self.joins.remove(&id).expect("just seen");
                let unknown = matches!(
                    result,
                    Err(RequestError::NotAdded | RequestError::DiskIsGone | RequestError::MemberNotFound)
                );
                if unknown && self.allowed_tasks.removes && self.nodes[node].id == disk {
                    self.counters.hit("removed before it was let in");
                    self.retire(node);
                    return Ok(());
                }
                if result.is_ok() && self.nodes[node].id == disk && self.nodes[node].blank {
                    self.nodes[node].blank = false;
                    self.events.push(self.now.after(Nanos::from_millis(5)), Ev::Restart(node));
                }
            }
            result if self.tasks.contains_key(&id) => {
                let (o, _) = self.tasks.remove(&id).expect("just seen");
                self.task_answered(o, &result)?;
            }
            result if self.cache.waits_for(id) => {
                self.cache.answered(
                    id,
                    result,
                    &Clocks { now: self.now, nodes: &self.nodes, error: self.clocks.error },
                    &mut self.counters,
                )?;
            }
            result if self.chain.waits_for(id) => self.chain.answered(id, result, &mut self.counters)?,
            result if self.cleanup.waits_for(id) => {
                self.cleanup.answered(id, result, &mut self.counters)?;
            }
            result if self.tier.waits_for(id) => self.tier.answered(id, result, &mut self.counters)?,
            result if self.queue.waits_for(id) => {
                self.queue.expects_corruption = self.bit_rot.has_begun() || self.nodes[n].has_just_replaced_rows();
                self.queue.answered(id, result, &mut self.counters)?;
            }
            result if self.shares.waits_for(id) || self.delays.waits_for(id) => {
                self.shares.expects_corruption = self.nodes[n].has_just_replaced_rows();
                self.delays.expects_corruption = self.shares.expects_corruption;
                self.pipeline_answered(id, result)?;
            }
            result if self.clients.orders.waits_for(id) => {
                self.clients.orders.arrived(id, self.now, result, &mut self.counters);
            }
            result if self.service_checks.waits_for(id) => self.service_checks.answered(id, self.now, &result),
            result if self.probes.contains_key(&id) => {
                let group = self.probes.remove(&id).expect("just seen");
                if result.is_ok() {
                    self.counters.hit("group probed");
                    self.probed.insert(group);
                }
            }
            Ok(Reply::Kv(kv::KvReply::RangeChunk { kvs, rest })) => {
                let Some((_, open)) = self.open.get_mut(&id) else { return Ok(()) };
                open.chunks.extend(kvs);
                self.counters.hit("range in chunks");
                let at = self.now.after(self.rng.exponential(Nanos::from_millis(5)));
                let call = Request::call(id, read_call(kv::Query::RangeRest(rest), Consistency::Local));
                self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input: MachineInput::Request(call) });
            }
            mut result => {
                let Some((client, mut open)) = self.open.remove(&id) else { return Ok(()) };
                if let Ok(Reply::Kv(kv::KvReply::Range(range))) = &mut result {
                    range.kvs.splice(..0, open.chunks.drain(..));
                }
                self.trace.event(self.now, self.nodes[n].id, "reply", &(id.0, header.revision, result.is_ok()));
                self.puts += u64::from(matches!(result, Ok(Reply::Kv(kv::KvReply::Put { .. }))));
                match &result {
                    Ok(_) if open.asked.kind == Kind::Kv => self.nodes[n].answered_at = Some(self.now),
                    Ok(_) => {}
                    Err(RequestError::TimedOut | RequestError::NeverProposed) => self.counters.hit("timed out"),
                    Err(RequestError::Unknown) => self.counters.hit("outcome unknown"),
                    Err(RequestError::NoSpace) => self.counters.hit("no space"),
                    Err(_) => {}
                }
                let now = self.now;
                self.clients.answered(client, now, open, header.revision, result, &mut self.histories)?;
                self.next_call(client);
            }
        }
        Ok(())
    }

    fn output(&mut self, n: usize, output: Output) -> Result<(), String> {
        self.queue.transactional.observe(n, &output);
        let Some(output) = self.observe(n, output) else { return Ok(()) };
        match output {
            Output::Reply { id, header, result, .. } => self.reply(n, id, header, result.map(Reply::from))?,
            Output::Store { event, .. } if event.get::<kv::KvStore>().is_some() => match event.take::<kv::KvStore>() {
                Some(kv::Event::Responses { stream, responses }) => {
                    let bytes = responses.bytes();
                    if stream == self.nodes[n].stream {
                        self.watched(n, &responses.into_responses())?;
                    }
                    let at = self.now.after(self.rng.exponential(Nanos::from_millis(2)));
                    let input = MachineInput::Request(kv::watch(stream, WatchRequest::ReleaseCredit { bytes }));
                    self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input });
                }
                Some(kv::Event::End { stream: LEADER_STREAM, .. }) => self.listeners.has_watch_ended = true,
                // It drains, or its member was removed.
                Some(kv::Event::End { rejection: RequestError::Stopped, .. }) if self.allowed_tasks.changes => {}
                other => return Err(format!("a watch ended: {other:?}")),
            },
            Output::Offload { group, job } => {
                self.counters.hit("cache job");
                let at = self.now.after(self.rng.exponential(Nanos::from_millis(5)));
                let input = MachineInput::Request(Request::Resume { group, input: job.run() });
                self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input });
            }
            Output::Resend(resend) => {
                let at = self.now.after(Nanos::from_micros(self.rng.range(1, 200)));
                let input = MachineInput::Request(Request::Resend(resend));
                self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input });
            }
            Output::Flush(planned) => {
                self.nodes[n].jobs.push_back(Job::Flush(planned.merge()));
                self.plan_job(n);
            }
            Output::Snapshot { group, op } => {
                self.service_checks.observe_snapshot(n, group, &op);
                if let Some(divergence) = &mut self.divergence {
                    divergence.observe_snapshot(n, group, &op);
                }
                self.nodes[n].jobs.push_back(Job::Snapshot(group, op));
                self.plan_job(n);
            }
            Output::OpenGroup(group) => {
                self.nodes[n].jobs.push_back(Job::Open(group));
                self.plan_job(n);
            }
            Output::DeleteGroup(group) => {
                self.nodes[n].jobs.push_back(Job::Delete(group));
                self.plan_job(n);
            }
            Output::Placement(_) | Output::Hosting { .. } | Output::Leader { .. } | Output::ShortOfSpace(_) => {}
            Output::Role { group, role, epoch, .. } => {
                self.trace.event(self.now, self.nodes[n].id, "role", &(group, role, epoch));
                if let Some(recorder) = &mut self.recorder {
                    recorder.role_changed(self.now, n, group, role);
                }
                let leased = |node: &Node| {
                    node.member.is_some()
                        && node.trusts_clocks
                        && node
                            .leases
                            .get(&group)
                            .copied()
                            .flatten()
                            .is_some_and(|(old, until)| old < epoch && node.local(self.now) < until)
                };
                if role == Role::Leader && self.nodes.iter().any(leased) {
                    return Err(format!("term {epoch} has a leader while an earlier lease lasts"));
                }
                if role == Role::Leader {
                    self.counters.hit(if group.0 == 0 { "leader" } else { "leader of a data group" });
                    self.shares.leader_elected(group);
                }
                self.delays.role_changed(n, group, role == Role::Leader);
            }
            Output::Fatal(Fatal::Removed) if self.allowed_tasks.removes => {
                self.counters.hit("removed member ended");
                self.retire(n);
            }
            Output::Lease { group, epoch, until } => {
                _ = self.nodes[n].leases.insert(group, until.map(|until| (epoch, until)))
            }
            Output::Clock(clock) => {
                let is_first = self.nodes[n].time(self.now).is_none();
                self.nodes[n].cluster_clock = Some(clock);
                self.clocks.observe(self.now, &self.nodes, n, is_first)?;
            }
            Output::Replicas { .. }
            | Output::Disconnected(_)
            | Output::Slow(_)
            | Output::OutOfService(_)
            | Output::DivergedPeers(_)
            | Output::Responsive(_)
            | Output::LowerPriority(_) => {}
            Output::Following { group, is_following } => {
                self.trace.event(self.now, self.nodes[n].id, "following", &(group, is_following));
            }
            Output::Diverged(group) => self.on_diverged(n, group)?,
            Output::Drained => self.nodes[n].drained = true,
            Output::Fatal(fatal) => return Err(format!("{} ends: {fatal}", self.nodes[n].name)),
            Output::Store { .. } | Output::Members(_) | Output::Stuck(_) | Output::RemovedPeer { .. } => {}
            _ => return Err("an output this simulation does not know".into()),
        }
        Ok(())
    }

    fn watched(&mut self, n: usize, responses: &[mvcc::WatchResponse]) -> Result<(), String> {
        for response in responses {
            if let Some(reason) = response.canceled {
                return Err(format!("{}: the watch was cancelled: {reason}", self.nodes[n].name));
            }
            for event in response.events.iter() {
                let revision = event.kv.mod_revision;
                let order = &mut self.orders[n];
                match order.last_mut() {
                    Some(last) if last.revision == revision => last.events.push(event_of(event)),
                    Some(last) if last.revision > revision => {
                        return Err(format!("{}: revision {revision} after {}", self.nodes[n].name, last.revision));
                    }
                    _ => order.push(Revision { revision, events: vec![event_of(event)] }),
                }
            }
        }
        Ok(())
    }

    // The disk and the store.

    pub(super) fn write(&mut self, n: usize) -> Result<(), String> {
        let node = &mut self.nodes[n];
        if node.member.is_none() || node.paused || !node.syncing.is_empty() || node.writes.is_empty() {
            return Ok(());
        }
        let batches = std::mem::take(&mut node.writes);
        let wal = node.wal.as_mut().expect("it lives");
        let was_in_reserve = node.in_reserve;
        let result = match wal.append(&batches) {
            Err(WalError::NoSpace) => {
                node.in_reserve = true;
                wal.append_reserved(&batches)
            }
            other => {
                node.in_reserve = false;
                other
            }
        };
        match result {
            Ok(_) => {
                node.syncing = batches;
                let took = Nanos::from_micros(50).after(self.rng.exponential(self.sync_mean));
                self.events.push(node.disk_ready_at(self.now).after(took), Ev::Synced { n, life: self.nodes[n].life });
            }
            Err(WalError::NoSpace) => {
                node.writes = batches;
                let (at, life) = (self.now.after(Nanos::from_millis(100)), node.life);
                self.events.push(at, Ev::Write { n, life });
            }
            Err(_) => {
                self.counters.hit("failed write");
                return self.poisoned(n);
            }
        }
        match (was_in_reserve, self.nodes[n].in_reserve) {
            (false, true) => self.input(n, MachineInput::NoSpace),
            (true, false) => self.input(n, MachineInput::SpaceAvailable),
            _ => Ok(()),
        }
    }

    /// What the driver does while the log is idle on a full disk.
    pub(super) fn find_space(&mut self, n: usize) -> Result<(), String> {
        let node = &mut self.nodes[n];
        if !node.in_reserve || node.paused || !node.syncing.is_empty() || !node.writes.is_empty() {
            return Ok(());
        }
        match node.wal.as_mut().expect("it lives").restore_reserve() {
            Ok(()) => {
                node.in_reserve = false;
                self.input(n, MachineInput::SpaceAvailable)
            }
            Err(WalError::NoSpace) => Ok(()),
            Err(_) => self.poisoned(n),
        }
    }

    pub(super) fn on_synced(&mut self, n: usize, life: u64) -> Result<(), String> {
        let node = &mut self.nodes[n];
        if node.life != life {
            return Ok(());
        }
        if node.paused {
            let at = self.now.after(Nanos::from_millis(20));
            self.events.push(at, Ev::Synced { n, life });
            return Ok(());
        }
        let done = std::mem::take(&mut node.syncing);
        if node.wal.as_mut().expect("it lives").sync().is_err() {
            self.counters.hit("failed write");
            return self.poisoned(n);
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.synced(self.now, n, &done);
        }
        // An erasure cannot be undone, so a crash just after it is the worst.
        if !self.quiet && done.iter().any(|write| is_tombstone(write.state.as_deref())) && self.rng.below(4) == 0 {
            self.counters.hit(OF_MOVES[7]);
            self.stop(n, true);
            self.events.push(self.now.after(Nanos::from_millis(100)), Ev::Restart(n));
            return Ok(());
        }
        let durable: BTreeMap<GroupId, IoSeq> = done.iter().map(|write| (GroupId(write.stream.0), write.seq)).collect();
        for (group, seq) in durable {
            self.input(n, MachineInput::Persisted { group, seq })?;
        }
        self.write(n)
    }

    /// A write failed: the process exits and is restarted.
    fn poisoned(&mut self, n: usize) -> Result<(), String> {
        self.stop(n, false);
        self.events.push(self.now.after(Nanos::from_secs(1)), Ev::Restart(n));
        Ok(())
    }

    pub(super) fn plan_job(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        if node.member.is_none() || node.paused || node.job_under_way || node.jobs.is_empty() {
            return;
        }
        node.job_under_way = true;
        let took = Nanos::from_micros(100).after(self.rng.exponential(Nanos::from_millis(15)));
        self.events.push(node.disk_ready_at(self.now).after(took), Ev::Job { n, life: self.nodes[n].life });
    }

    // The network.

    pub(super) fn deliveries(&mut self, out: Vec<Delivery<Bytes>>) {
        for delivery in out {
            self.events.push(delivery.at, Ev::Net(delivery));
        }
    }

    pub(super) fn deliver(&mut self, delivery: Delivery<Bytes>) -> Result<(), String> {
        let mut out = Vec::new();
        let arrival = self.net.arrive(self.now, delivery, &mut out);
        self.deliveries(out);
        let Some(arrival) = arrival else { return Ok(()) };
        // Frames addressed to a lost disk are dropped.
        let Some(n) = self.nodes.iter().position(|node| node.id == arrival.to) else { return Ok(()) };
        let peer = arrival.from;
        let input = match arrival.event {
            NetEvent::Up { lane, session } => MachineInput::Link { peer, lane, session, up: true },
            NetEvent::Down { lane, session } => MachineInput::Link { peer, lane, session, up: false },
            NetEvent::CrashHint => {
                let is_false = self.nodes.iter().any(|node| node.id == peer && node.member.is_some());
                self.counters.hit(if is_false { "false crash hint" } else { "true crash hint" });
                MachineInput::CrashHint { peer }
            }
            NetEvent::Frame { channel, session, frame } => {
                if let Some(recorder) = &mut self.recorder {
                    recorder.arrived(self.now, n, &frame);
                }
                MachineInput::Frame { from: peer, session, channel, frame }
            }
        };
        self.input(n, input)
    }
}
