//! The thread that owns the machines of a node, and their log.
//!
//! `driver::spawn` calls `recover` and then `run`.
//!
//! In each turn the thread takes a bounded batch of inputs, reads the clock, steps the inputs and expired timers, and
//! writes all due records with one sync. Inputs that arrive during a sync share the next one. A separate log thread
//! would add two handoffs to each forced write, which costs more than it saves.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc::{Receiver, UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use triune_transport::{Channel, Event as Arrived, Nanos, Transport};

use super::handle::{Command, DriverExit};
use super::log::{DecisionLog, LogError};
use super::resource::{Resource, ResourceError, call_resource, failure_response, poll_once};
use super::{DriverConfig, DriverStats, StartError};
use crate::commit::{
    Address, Branch, CommitError, Effect, Effects, Frame, Gate, Input, IoSeq, LogWrite, Outcome, Protocol, Redo,
    Request, ResolveError, ResourceOp, ResourceResponse, Role, TxnId,
};

/// Inputs of one kind taken in one turn: enough to share a sync, few enough that deadlines are met.
const TURN_INPUTS_MAX: usize = 1_024;
/// The retry interval while the disk is full.
const SPACE_RETRY: Nanos = Nanos::from_millis(250);
/// Bytes of writes that share a batch of the log; a longer write has one of its own.
const BATCH_BYTES_MAX: usize = 96 << 20;
/// The overhead per record, in the log and in memory.
const RECORD_BYTES: usize = 256;
/// Clients that may wait for one transaction.
const WAITERS_MAX: usize = 64;

type Client = oneshot::Sender<Result<Outcome, CommitError>>;

/// Clients that submitted identical work under one id. The machine sees one such group at a time, so only clients with
/// different work get a conflict.
struct PendingRequest {
    branches: Vec<Branch>,
    clients: Vec<Client>,
}

type Operator = oneshot::Sender<Result<(), ResolveError>>;

/// A machine and the effects that wait for its writes.
pub(super) struct Host<P: Protocol> {
    machine: P,
    gate: Gate<P::Msg>,
    /// The effects produced by recovery.
    recovery: Effects<P::Msg>,
}

impl<P: Protocol> Host<P> {
    pub(super) fn new(machine: P, last: IoSeq, recovery: Effects<P::Msg>) -> Self {
        Self { machine, gate: Gate::new(last), recovery }
    }
}

/// The state of the driver's thread: the machines of one node, and all that waits for them.
pub(super) struct Site<P: Protocol> {
    config: DriverConfig,
    hosts: BTreeMap<Role, Host<P>>,
    log: Box<dyn DecisionLog>,
    resource: Option<Arc<dyn Resource>>,
    transport: Arc<dyn Transport>,
    /// The tasks of slow resource calls send their responses here.
    completed: UnboundedSender<ResourceResponse>,
    stats: Arc<DriverStats>,
    /// The inputs of this turn.
    inputs: VecDeque<(Role, Input<P::Msg>)>,
    /// Pending writes. Only the first write of each role can be a checkpoint.
    writes: Vec<(Role, LogWrite)>,
    /// Bytes queued since the disk became full, or `None` if it has space.
    backlog_bytes: Option<usize>,
    /// The deadline of the pending writes, if there are any.
    write_by: Option<Nanos>,
    /// For each transaction with a resource call in progress, the operations queued after it. The key `None` is for the
    /// flush, which belongs to no transaction.
    in_flight: BTreeMap<Option<TxnId>, VecDeque<ResourceOp>>,
    /// The clients of each transaction. No queue is empty, and the front of each has been submitted to the machine.
    clients: BTreeMap<TxnId, VecDeque<PendingRequest>>,
    /// The operators that wait for the response to a `Resolve` or a `Forget`, in the order of their requests.
    operators: BTreeMap<(Role, TxnId), VecDeque<Operator>>,
    out: Effects<P::Msg>,
    released: Vec<Effect<P::Msg>>,
}

impl<P> Site<P>
where
    P: Protocol + Send + 'static,
    P::Msg: Send,
{
    pub(super) fn new(
        config: DriverConfig,
        hosts: BTreeMap<Role, Host<P>>,
        log: Box<dyn DecisionLog>,
        resource: Option<Arc<dyn Resource>>,
        transport: Arc<dyn Transport>,
        completed: UnboundedSender<ResourceResponse>,
        stats: Arc<DriverStats>,
    ) -> Self {
        Self {
            config,
            hosts,
            log,
            resource,
            transport,
            completed,
            stats,
            inputs: VecDeque::new(),
            writes: Vec::new(),
            backlog_bytes: None,
            write_by: None,
            in_flight: BTreeMap::new(),
            clients: BTreeMap::new(),
            operators: BTreeMap::new(),
            out: Effects::default(),
            released: Vec::new(),
        }
    }

    /// Runs until it is stopped or fails, then closes the log.
    pub(super) async fn run(
        mut self,
        commands: Receiver<Command>,
        completions: UnboundedReceiver<ResourceResponse>,
    ) -> DriverExit {
        let exit = self.serve(commands, completions).await;
        if matches!(exit, DriverExit::Stopped | DriverExit::TransportClosed) {
            // Writing the remaining records saves inquiries after the next start.
            let mut writes = self.writes.as_slice();
            while !writes.is_empty() {
                let (batch, rest) = writes.split_at(batch_len(writes));
                if self.log.commit(batch).is_err() {
                    break;
                }
                writes = rest;
            }
        }

        let closed = self.log.close();
        if let (DriverExit::Stopped | DriverExit::TransportClosed, Err(error)) = (&exit, closed) {
            tracing::warn!(%error, "cannot close the log cleanly");
        }
        exit
    }

    async fn serve(
        &mut self,
        mut commands: Receiver<Command>,
        mut completions: UnboundedReceiver<ResourceResponse>,
    ) -> DriverExit {
        let transport = Arc::clone(&self.transport);
        let mut frames = Vec::new();
        let mut call = Vec::new();
        let mut done = Vec::new();
        loop {
            if let Err(error) = self.turn() {
                return self.on_log_failed(error);
            }

            let pause = self.pause();
            tokio::select! {
                biased;
                _ = completions.recv_many(&mut done, TURN_INPUTS_MAX) => {}
                count = transport.recv_many(&mut frames, TURN_INPUTS_MAX), if !self.is_backlog_full() => {
                    if count == 0 {
                        return DriverExit::TransportClosed;
                    }
                }
                count = commands.recv_many(&mut call, TURN_INPUTS_MAX) => {
                    if count == 0 {
                        // Every handle is gone.
                        return DriverExit::Stopped;
                    }
                }
                () = pause => {}
            }

            // Queued commands share this turn's sync.
            while let Ok(command) = commands.try_recv() {
                call.push(command);
                if call.len() >= TURN_INPUTS_MAX {
                    break;
                }
            }

            for response in done.drain(..) {
                self.on_resource_response(response);
            }
            for event in frames.drain(..) {
                self.on_arrived(event);
            }
            for command in call.drain(..) {
                if matches!(command, Command::Stop) {
                    return DriverExit::Stopped;
                }
                self.on_command(command);
            }
        }
    }

    /// Restores the resource's branches one at a time, and executes the other effects of recovery.
    ///
    /// # Errors
    /// If the resource cannot confirm whether it has a branch. Starting anyway could violate that branch's locks.
    pub(super) async fn recover(&mut self) -> Result<(), StartError> {
        let limit = Duration::from(self.config.machine.resource_timeout);
        let roles: Vec<Role> = self.hosts.keys().copied().collect();
        for role in roles {
            let Some(host) = self.hosts.get_mut(&role) else { continue };
            let mut released = Vec::new();
            host.gate.admit(&mut host.recovery, &mut released);
            for effect in released {
                let response = match (effect, self.resource.clone()) {
                    (Effect::Resource { op: ResourceOp::Recover { txn, redo }, .. }, Some(resource)) => {
                        recover_branch(resource, txn, redo, limit).await?
                    }
                    (Effect::Resource { op, .. }, Some(resource)) => call_with_timeout(resource, op, limit).await,
                    (effect, _) => {
                        self.perform(role, effect);
                        continue;
                    }
                };
                self.inputs.push_back((role, Input::Resource(response)));
            }
        }

        if let Some(resource) = self.resource.clone()
            && self.hosts.contains_key(&Role::Participant)
        {
            // The participant aborts listed branches that never voted yes. A failed listing counts as an empty one.
            let listing = tokio::spawn(async move { resource.list_prepared().await });
            if let Ok(Ok(Ok(txns))) = tokio::time::timeout(limit, listing).await {
                self.inputs.push_back((Role::Participant, Input::Resource(ResourceResponse::Listed { txns })));
            }
        }
        Ok(())
    }

    /// Processes queued inputs and expired timers, then writes the due records.
    fn turn(&mut self) -> Result<(), LogError> {
        let now = (self.config.clock)();
        self.step_all(now);
        let is_due = |host: &Host<P>| host.machine.next_deadline().is_some_and(|deadline| deadline <= now);
        let due: Vec<Role> = self.hosts.iter().filter(|(_, host)| is_due(host)).map(|(role, _)| *role).collect();
        for role in due {
            self.step(now, role, Input::Timeout);
        }
        self.step_all(now);

        while self.write_by.is_some_and(|by| by <= now) {
            self.write(now)?;
            self.step_all(now);
        }
        Ok(())
    }

    fn step_all(&mut self, now: Nanos) {
        while let Some((role, input)) = self.inputs.pop_front() {
            self.step(now, role, input);
        }
    }

    fn step(&mut self, now: Nanos, role: Role, input: Input<P::Msg>) {
        let Some(host) = self.hosts.get_mut(&role) else { return };
        host.machine.step(now, input, &mut self.out);
        let mut released = std::mem::take(&mut self.released);
        host.gate.admit(&mut self.out, &mut released);
        for effect in released.drain(..) {
            self.perform(role, effect);
        }
        self.released = released;
    }

    /// Writes one batch with one sync, and releases the effects that waited for it.
    fn write(&mut self, now: Nanos) -> Result<(), LogError> {
        let count = batch_len(&self.writes);
        let (batch, rest) = self.writes.split_at(count);
        match self.log.commit(batch) {
            Ok(()) => {}
            Err(LogError::NoSpace) => {
                if self.backlog_bytes.is_none() {
                    self.backlog_bytes = Some(0);
                    self.inputs.extend(self.hosts.keys().map(|role| (*role, Input::NoSpace)));
                }
                self.write_by = Some(now.after(SPACE_RETRY));
                return Ok(());
            }
            Err(error) => return Err(error),
        }

        // A checkpoint may fit on a full disk, so its success does not end the backlog while other writes wait.
        // Otherwise their next failure would request another checkpoint, which would free nothing.
        let was_checkpoint = batch.iter().any(|(_, write)| write.replaces);
        if rest.is_empty() || !was_checkpoint {
            self.backlog_bytes = None;
        }
        self.write_by = (!rest.is_empty()).then_some(now);
        self.stats.syncs.fetch_add(1, Ordering::Relaxed);
        self.stats.writes.fetch_add(count as u64, Ordering::Relaxed);

        // A later write replaces an earlier one in the map, which leaves the last number of each role.
        let upto: BTreeMap<Role, IoSeq> = self.writes.drain(..count).map(|(role, write)| (role, write.seq)).collect();
        for (role, seq) in upto {
            let Some(host) = self.hosts.get_mut(&role) else { continue };
            let mut released = Vec::new();
            host.gate.persisted(seq, &mut released);
            self.inputs.push_back((role, Input::Persisted(seq)));
            for effect in released {
                self.perform(role, effect);
            }
        }
        Ok(())
    }

    /// Sleeps until the earliest deadline.
    fn pause(&self) -> impl Future<Output = ()> + use<P> {
        let deadlines = self.hosts.values().filter_map(|host| host.machine.next_deadline());
        let next = deadlines.chain(self.write_by).min();
        let now = (self.config.clock)();
        async move {
            match next {
                // The timer rounds up to a millisecond, which is harmless.
                Some(next) => tokio::time::sleep(Duration::from(next.since(now))).await,
                None => std::future::pending().await,
            }
        }
    }

    fn perform(&mut self, role: Role, effect: Effect<P::Msg>) {
        match effect {
            Effect::Persist(write) => {
                let by = match (write.force, write.may_wait) {
                    // A deadline of zero has always passed, so the write is synced in this turn.
                    (true, false) => Nanos::ZERO,
                    (true, true) => (self.config.clock)().after(self.config.ack_delay),
                    (false, _) => (self.config.clock)().after(self.config.lazy_flush),
                };
                self.write_by = Some(self.write_by.map_or(by, |sooner| sooner.min(by)));
                if let Some(bytes) = &mut self.backlog_bytes {
                    *bytes += bytes_of(&write);
                }
                if write.replaces {
                    // The checkpoint supersedes this role's queued writes.
                    self.writes.retain(|(whose, _)| *whose != role);
                    self.writes.insert(0, (role, write));
                } else {
                    self.writes.push((role, write));
                }
            }
            Effect::Send { to, msg, .. } => self.send(role, to, msg),
            Effect::Resource { op, .. } => self.on_resource_op(op),
            Effect::Reply { txn, result, .. } => self.on_reply(txn, &result),
            Effect::Resolved { txn, result, .. } => self.on_resolved(role, txn, result),
            Effect::Event(event) => (self.config.on_event)(role, &event),
        }
    }

    fn send(&mut self, role: Role, to: Address, msg: P::Msg) {
        let from = Address { node: self.transport.local(), role };
        if to.node == from.node {
            self.inputs.push_back((to.role, Input::Message { from, msg }));
            return;
        }
        let frame = Frame { from, to: to.role, msg }.encode::<P>();
        self.stats.sends.fetch_add(1, Ordering::Relaxed);
        if let Err(error) = self.transport.send(to.node, CHANNEL, frame) {
            // Every protocol retransmits lost messages.
            tracing::trace!(%error, to = %to.node, "frame not sent");
        }
    }

    /// Responds to the first group of clients of `txn`, and submits the request of the next group.
    fn on_reply(&mut self, txn: TxnId, result: &Result<Outcome, CommitError>) {
        let Some(pending_requests) = self.clients.get_mut(&txn) else { return };
        for client in pending_requests.pop_front().into_iter().flat_map(|pending_request| pending_request.clients) {
            let _ = client.send(result.clone());
        }
        match pending_requests.front() {
            Some(PendingRequest { branches, .. }) => {
                let request = Request { txn, branches: branches.clone() };
                self.inputs.push_back((Role::Coordinator, Input::Commit(request)));
            }
            None => {
                self.clients.remove(&txn);
            }
        }
    }

    fn on_resolved(&mut self, role: Role, txn: TxnId, result: Result<(), ResolveError>) {
        let Some(waiting) = self.operators.get_mut(&(role, txn)) else { return };
        if let Some(operator) = waiting.pop_front() {
            let _ = operator.send(result);
        }
        if waiting.is_empty() {
            self.operators.remove(&(role, txn));
        }
    }

    fn on_arrived(&mut self, event: Arrived) {
        let Arrived::Frame { from, frame, .. } = event else { return };
        match Frame::decode::<P>(from, frame) {
            Ok(Frame { from, to, msg }) => self.inputs.push_back((to, Input::Message { from, msg })),
            Err(error) => tracing::warn!(%from, %error, "frame dropped"),
        }
    }

    fn on_log_failed(&mut self, error: LogError) -> DriverExit {
        let now = (self.config.clock)();
        let roles: Vec<Role> = self.hosts.keys().copied().collect();
        for role in roles {
            self.step(now, role, Input::IoFailed);
        }
        let pending_requests = std::mem::take(&mut self.clients).into_values().flatten();
        for client in pending_requests.flat_map(|pending_request| pending_request.clients) {
            let _ = client.send(Err(CommitError::Stopped));
        }
        DriverExit::LogFailed(error)
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Commit { request, reply } => self.on_commit(request, reply),
            Command::Resolve { role, txn, outcome, by, reply } => {
                self.on_operator(role, txn, reply, Input::Resolve { txn, outcome, by });
            }
            Command::Forget { role, txn, reply } => self.on_operator(role, txn, reply, Input::Forget { txn }),
            Command::View { reply } => {
                let _ = reply.send(self.hosts.values().map(|host| host.machine.view()).collect());
            }
            Command::Stop => {}
        }
    }

    fn on_commit(&mut self, request: Request, reply: Client) {
        if !self.hosts.contains_key(&Role::Coordinator) {
            let _ = reply.send(Err(CommitError::Foreign));
            return;
        }
        if self.is_backlog_full() {
            let _ = reply.send(Err(CommitError::Busy { count_max: self.config.machine.limits.transactions_max }));
            return;
        }

        let pending_requests = self.clients.entry(request.txn).or_default();
        if pending_requests.iter().map(|pending_request| pending_request.clients.len()).sum::<usize>() >= WAITERS_MAX {
            let _ = reply.send(Err(CommitError::Busy { count_max: WAITERS_MAX }));
            return;
        }
        if let Some(same) = pending_requests.iter_mut().find(|pending| pending.branches == request.branches) {
            same.clients.push(reply);
            return;
        }
        pending_requests.push_back(PendingRequest { branches: request.branches.clone(), clients: vec![reply] });
        if pending_requests.len() == 1 {
            self.inputs.push_back((Role::Coordinator, Input::Commit(request)));
        }
    }

    fn on_operator(&mut self, role: Role, txn: TxnId, reply: Operator, input: Input<P::Msg>) {
        if !self.hosts.contains_key(&role) {
            let _ = reply.send(Err(ResolveError::NotHere));
            return;
        }
        self.operators.entry((role, txn)).or_default().push_back(reply);
        self.inputs.push_back((role, input));
    }

    /// Starts `op`, or queues it behind the call in progress for its transaction.
    fn on_resource_op(&mut self, op: ResourceOp) {
        let txn = op.txn();
        if let Some(behind) = self.in_flight.get_mut(&txn) {
            // Queue a repeated operation only once.
            if !behind.contains(&op) {
                behind.push_back(op);
            }
            return;
        }
        // Vote no if too many resource calls are outstanding, or the log has no space for the vote.
        let is_busy = self.in_flight.len() >= self.in_flight_max() || self.has_backlog_of(self.backlog_bytes_max());
        if is_busy && let ResourceOp::Prepare { txn, .. } = &op {
            // For a `Prepare`, the failure response is a no vote.
            let busy = failure_response(&op);
            tracing::debug!(%txn, "voting no: too many pending resource calls or log writes");
            self.inputs.push_back((Role::Participant, Input::Resource(busy)));
            return;
        }
        self.start(op);
    }

    fn in_flight_max(&self) -> usize {
        self.config.machine.limits.transactions_max
    }

    /// Whether the node must stop accepting messages and requests. From `backlog_bytes_max` on it votes no, but each no
    /// vote also queues a record, so there is a second limit at twice that.
    fn is_backlog_full(&self) -> bool {
        self.has_backlog_of(self.backlog_bytes_max() * 2)
    }

    fn has_backlog_of(&self, bytes: usize) -> bool {
        self.backlog_bytes.is_some_and(|backlog| backlog >= bytes)
    }

    /// The backlog at which the node votes no. It lets the machines request a flush and a checkpoint first.
    fn backlog_bytes_max(&self) -> usize {
        self.config.machine.limits.redo_bytes_max
    }

    /// Calls the resource. Only a call that is not ready immediately becomes a task.
    fn start(&mut self, op: ResourceOp) {
        let Some(resource) = self.resource.clone() else { return };
        let mut call = call_resource(resource, op.clone());
        if let Some(response) = poll_once(&mut call, &op) {
            self.inputs.push_back((Role::Participant, Input::Resource(response)));
            return;
        }
        self.in_flight.insert(op.txn(), VecDeque::new());
        let completed = self.completed.clone();
        tokio::spawn(async move {
            // The inner task catches a panic, so that the participant always gets a response.
            let response = tokio::spawn(call).await.unwrap_or_else(|_| failure_response(&op));
            let _ = completed.send(response);
        });
    }

    fn on_resource_response(&mut self, response: ResourceResponse) {
        let txn = match &response {
            ResourceResponse::Prepared { txn, .. }
            | ResourceResponse::Finished { txn, .. }
            | ResourceResponse::Recovered { txn, .. } => Some(*txn),
            ResourceResponse::Listed { .. } | ResourceResponse::Flushed { .. } => None,
        };
        self.inputs.push_back((Role::Participant, Input::Resource(response)));
        let behind = self.in_flight.remove(&txn).unwrap_or_default();
        for op in behind {
            self.on_resource_op(op);
        }
    }
}

/// The number of writes in the next batch. A checkpoint is written alone, because the log may have space only for it.
fn batch_len(writes: &[(Role, LogWrite)]) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for (_, write) in writes {
        bytes += bytes_of(write);
        if write.replaces || bytes > BATCH_BYTES_MAX {
            break;
        }
        count += 1;
    }
    // A checkpoint or an oversized write at the front is a batch of its own.
    count.max(1).min(writes.len())
}

fn bytes_of(write: &LogWrite) -> usize {
    write.records.iter().map(|record| record.len() + RECORD_BYTES).sum()
}

/// Calls the resource with a timeout, in a separate task that catches a panic.
async fn call_with_timeout(resource: Arc<dyn Resource>, op: ResourceOp, limit: Duration) -> ResourceResponse {
    let call = tokio::spawn(call_resource(resource, op.clone()));
    match tokio::time::timeout(limit, call).await {
        Ok(Ok(response)) => response,
        Ok(Err(_)) | Err(_) => failure_response(&op),
    }
}

/// Restores a prepared branch. The resource may report it as lost, but must respond.
async fn recover_branch(
    resource: Arc<dyn Resource>,
    txn: TxnId,
    redo: Redo,
    limit: Duration,
) -> Result<ResourceResponse, StartError> {
    let call = tokio::spawn(async move { resource.recover(txn, redo).await });
    let is_restored = match tokio::time::timeout(limit, call).await {
        Ok(Ok(Ok(()))) => true,
        Ok(Ok(Err(error @ ResourceError::Rejected { .. }))) => {
            tracing::error!(%txn, %error, "the resource lost a prepared branch");
            false
        }
        Ok(Ok(Err(source))) => return Err(StartError::Resource { txn, source }),
        Ok(Err(panic)) => {
            return Err(StartError::Resource { txn, source: ResourceError::Failed { why: panic.to_string() } });
        }
        Err(_) => {
            let why = format!("no response within {} ms", limit.as_millis());
            return Err(StartError::Resource { txn, source: ResourceError::Failed { why } });
        }
    };
    Ok(ResourceResponse::Recovered { txn, is_restored })
}

/// All messages share one channel, so that no kind has priority over another.
const CHANNEL: Channel = Channel::Log;
