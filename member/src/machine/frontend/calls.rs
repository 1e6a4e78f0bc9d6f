//! Admits an API's call and turns it into a command, a read or an administrative request.
//!
//! [`Frontend::on_call`] is the entry point. A call that it rejects has reached no log, so its error is definite. An
//! admitted write or linearizable read goes to its group's pipeline, which responds to it later. Calls about members,
//! groups and alarms first become ordinary writes and reads of the system tables.

use triune_consensus::{AdminOp, Configuration, Epoch, Index};
use triune_transport::{GroupId, Nanos, NodeId};

use super::pipeline::Pipeline;
use super::timing::WAIT_MAX;
use super::window::{Pending, Waiter};
use super::{AdminWait, Frontend, FrontendConfig};
use crate::api::{
    AlarmAction, Call, Consistency, DiskLevel, FIRST_GROUP, Pacing, Reply, RequestError, RequestId, Status, Timeline,
    WaitPolicy,
};
use crate::format::command::{ControlOp, Probe};
use crate::format::cut::ArchiveMode;
use crate::ids::{Ticket, is_data_group};
use crate::limits::{self, SHARE, Usage};
use crate::limits::{REQUEST_BYTES_CEILING, WRITE_BYTES_MAX};
use crate::machine::queues::{Read, ReadKind, Shortage, ToGroup, ToReplicator, ToState, Turn};
use crate::placement::Throttle;
use crate::placement::op::Change;
use crate::store::{LeaderRequest, Op, Ops, Space, Weight};
use crate::system::op::{AlarmOp, MemberAdd, MemberAddress, MemberBind, MemberChange, MemberReplace};
use crate::system::{self, Intent, MemberRecord, SystemStore, alarm_number};
use crate::users::Principal;
use crate::version::ClusterVersion;

/// The fields of `Request::Call` that say how its client waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) id: RequestId,
    pub(super) wait: WaitPolicy,
}

impl Frontend {
    /// Starts a call. On an error, the caller must send the reply.
    pub(super) fn on_call(&mut self, turn: &mut Turn<'_>, caller: Caller, call: Call) -> Result<(), RequestError> {
        let (principal, call) = match call {
            Call::By { principal, call } => (Some(principal), *call),
            call => (None, call),
        };
        let (previous, call) = match call {
            // The permissions for a data group are checked before a call gets here, and only those of a `Write`.
            Call::WriteAfter { .. } if principal.is_some() => {
                return Err(RequestError::Invalid("a write that follows another has no principal".into()));
            }
            Call::WriteAfter { previous, group, ops } => (Some(previous), Call::Write { group, ops }),
            call => (None, call),
        };
        let now = turn.now;
        self.check_serving(caller, &call)?;
        self.check_stable_quorum(now, &call)?;
        self.check_multiplexed_share(&call)?;
        match self.to_store_call(now, call)? {
            Call::Write { group, ops } => {
                if ops.as_slice().iter().any(|op| op.get::<system::Op>().is_none()) {
                    self.check_archive(now)?;
                }
                // `admit` consumes the operations, and its errors take precedence over a lack of space.
                let space = self.check_space(group, &ops);
                let command = self.admit(now, caller, group, ops, principal.as_ref())?;
                space?;
                self.enqueue(group, command, previous)?;
            }
            Call::Read { group, query, consistency } => {
                self.config.stores.admit_query(&query, self.state.corrupt)?;
                let wait_max = self.config.stores.wait_max([query.store]);
                let read = self.new_read(now, caller, wait_max, ReadKind::Query(query, principal));
                self.read(turn, group, read, consistency)?;
            }
            Call::LeaderRequest { group, request } => self.start_leader_request(now, caller, group, request)?,
            Call::Health => {
                self.read(
                    turn,
                    FIRST_GROUP,
                    self.new_read(now, caller, WAIT_MAX, ReadKind::Health),
                    Consistency::Linearizable,
                )?;
            }
            Call::CatchUp(group) => {
                self.read(
                    turn,
                    group,
                    self.new_read(now, caller, WAIT_MAX, ReadKind::Health),
                    Consistency::Linearizable,
                )?;
            }
            Call::Digest => {
                self.read(
                    turn,
                    FIRST_GROUP,
                    self.new_read(now, caller, WAIT_MAX, ReadKind::Digest),
                    Consistency::Local,
                )?;
            }
            Call::Probe { group } => self.enqueue(GroupId(group), self.new_probe(now, caller), None)?,
            Call::RaiseVersion => {
                // A group adopts the highest version of any command, so an empty one is enough.
                let mut probe = self.new_probe(now, caller);
                probe.command.envelope.version = self.next_version()?;
                self.enqueue(FIRST_GROUP, probe, None)?;
            }
            Call::MoveLeader(member) => self.move_leader(turn, caller.id, member)?,
            Call::Status => {
                let status = Status {
                    is_announced: self.review_readiness(now),
                    groups_repairing: self.repairing.len() as u64,
                    ..self.status()
                };
                turn.queues.replicator.push_back(ToReplicator::Status(caller.id, Box::new(status)));
            }
            Call::Cut { unless_at } => turn.queues.replicator.push_back(ToReplicator::Cut(caller.id, unless_at)),
            Call::Groups => turn.queues.replicator.push_back(ToReplicator::GroupList(caller.id)),
            Call::Placement => {
                turn.reply(caller.id, self.state.header, Ok(Reply::Placement(self.placement_status(now).into())));
            }
            Call::Defragment => turn.queues.state.push_back(ToState::Defragment(caller.id)),
            Call::By { .. } => return Err(RequestError::Invalid("a call has at most one principal".into())),
            call => unreachable!("{call:?} is a call to the system tables"),
        }
        Ok(())
    }

    /// Fails if this member cannot serve the call's group now.
    fn check_serving(&self, caller: Caller, call: &Call) -> Result<(), RequestError> {
        // A continuation fetches the next part of a read that has begun.
        let survives_shutdown = match call {
            Call::Read { query, .. } => query.is_continuation(),
            call => matches!(call, Call::Status),
        };
        if self.housekeeping.is_stopping() && !survives_shutdown && caller.wait.leader_epoch.is_none() {
            return Err(RequestError::Stopped);
        }

        let group = match call {
            Call::Read { group, .. }
            | Call::Write { group, .. }
            | Call::LeaderRequest { group, .. }
            | Call::CatchUp(group) => *group,
            Call::Probe { group } => GroupId(*group),
            _ => FIRST_GROUP,
        };
        let leads_in = |epoch| self.pipelines.get(&group).is_some_and(|pipeline| pipeline.role.leads_in(Epoch(epoch)));
        if !caller.wait.leader_epoch.is_none_or(leads_in) {
            return Err(RequestError::NotLeader);
        }
        // Group 0 has the users, so no permission can be checked without its state.
        let is_unusable = |group| self.repairing.contains(&group) || self.diverged.contains(&group);
        let is_state_lost = is_unusable(group) || is_unusable(FIRST_GROUP);
        if is_state_lost && !matches!(call, Call::Status | Call::Groups | Call::Placement) {
            return Err(RequestError::NoLeader);
        }
        // A leader request needs no local replica, and this member's table may not have a new data group yet.
        let is_remote = is_data_group(group) && matches!(call, Call::LeaderRequest { .. });
        let pipeline = self.pipelines.get(&group).filter(|pipeline| pipeline.is_hosted || is_remote);
        match pipeline {
            None if !is_data_group(group) => Err(RequestError::NoSuchGroup(group)),
            None if !is_remote => Err(RequestError::NotHosted(group)),
            _ if caller.wait.require_leader && pipeline.and_then(Pipeline::leader).is_none() => {
                Err(RequestError::NoLeader)
            }
            _ => Ok(()),
        }
    }

    /// etcd's strict reconfiguration check: a voter that keeps restarting must not be what a change relies on.
    fn check_stable_quorum(&self, now: Nanos, call: &Call) -> Result<(), RequestError> {
        let period = self.config.limits.member_stable_for;
        let leaving = match call {
            _ if period == Nanos::ZERO => return Ok(()),
            Call::MemberAdd { .. } => None,
            Call::MemberRemove { member } => self.state.members.iter().find(|record| record.member_id == *member),
            _ => return Ok(()),
        };
        let mut rest = Configuration::clone(&self.state.config);
        rest.voters.retain(|node| Some(*node) != leaving.map(MemberRecord::node));
        let is_stable =
            |node| node == self.config.node || self.links.get(&node).is_some_and(|since| now >= since.after(period));
        // Removing the last voter has an error of its own.
        if rest.voters.is_empty() || rest.is_commit_quorum(is_stable) { Ok(()) } else { Err(RequestError::Unhealthy) }
    }

    /// The newest version of any member, if all of them understand it. A member that was added but has not started
    /// does not count: if it turns out to be too old, it stops when it joins.
    fn next_version(&self) -> Result<ClusterVersion, RequestError> {
        let node = self.config.node;
        let own = self.config.version_max;
        let started = || self.state.members.iter().filter(|record| record.is_started());
        let version_of = |record: &MemberRecord| if record.node() == node { own } else { record.version_max() };
        let next = started().map(version_of).max().ok_or(RequestError::Unhealthy)?.max(own);
        let blocker = |record: &MemberRecord| {
            let name = &record.name;
            let version = version_of(record);
            if version < next {
                return Some(format!("{name} understands only version {version}"));
            }
            // A member that is down, or is moving to a new disk, may come back with an older binary than its record
            // says.
            let is_unknown = !self.is_reachable(record.node()) || record.joining_disk != 0;
            is_unknown.then(|| format!("{name} is unreachable or is replacing its disk"))
        };
        let obstacles: Vec<_> = started().filter_map(blocker).collect();
        let is_raised_already = next <= self.state.version;
        if is_raised_already || obstacles.is_empty() {
            return Ok(next);
        }
        let obstacles = obstacles.join(", ");
        let advice = "run the new release on every member, or remove those that are gone";
        Err(RequestError::Invalid(format!("cannot raise the cluster version to {next}: {obstacles}; {advice}").into()))
    }

    /// Rewrites a call about members, groups or alarms as a read or write of the system tables. Other calls stay as
    /// they are.
    fn to_store_call(&self, now: Nanos, call: Call) -> Result<Call, RequestError> {
        let change = |member, intent| system::Op::MemberChange(MemberChange::new(member, intent));
        Ok(Call::write(match call {
            Call::MemberList(consistency) => {
                return Ok(Call::read_with::<SystemStore>(system::Query::MemberList, consistency));
            }
            Call::Alarm { action: AlarmAction::Get, member, alarm } => {
                return Ok(Call::read::<SystemStore>(system::Query::Alarms { member, alarm }));
            }
            Call::Alarm { action, member, alarm } => {
                let clear = action == AlarmAction::Deactivate;
                system::Op::Alarm(AlarmOp { clear, member, alarm: alarm.map_or(0, alarm_number) })
            }
            Call::MemberAdd { peer_addr, name, learner } => {
                system::Op::MemberAdd(MemberAdd { peer_addr: checked_addr(peer_addr)?, name, learner })
            }
            Call::MemberRemove { member } => {
                if let Some(record) = self.state.members.iter().find(|record| record.member_id == member) {
                    self.overview(now).check_removal(record)?;
                }
                change(member, Intent::Remove)
            }
            // To keep a member is to withdraw its pending removal.
            Call::MemberKeep { member } => system::Op::MemberWithdraw(MemberChange::new(member, Intent::Remove)),
            Call::AddDataGroups { .. } if !self.config.stores.can_use_data_groups() => {
                return Err(RequestError::Invalid("no store of this cluster uses data groups".into()));
            }
            Call::AddDataGroups { total } => self.overview(now).add_groups(total)?.into(),
            Call::MoveGroup { group, target } => self.overview(now).move_group(group, &target)?.into(),
            Call::RecoverGroup { group, from, allow_empty } => {
                self.plan_recovery(now, group, from, allow_empty)?.into()
            }
            Call::SetThrottle(throttle) if throttle.bytes_per_s() < Throttle::BYTES_PER_S_MIN => {
                return Err(RequestError::Invalid("the throttle must be at least 1 MiB a second".into()));
            }
            Call::SetThrottle(throttle) => Change::Throttle(throttle).into(),
            Call::MemberPromote { member } => change(member, Intent::Promote),
            Call::MemberUpdate { member, peer_addr } => {
                system::Op::MemberAddress(MemberAddress { member, peer_addr: checked_addr(peer_addr)? })
            }
            Call::Join { name, disk, peer_addr } => {
                system::Op::MemberBind(MemberBind { name, disk: disk.0, peer_addr: checked_addr(peer_addr)? })
            }
            Call::Replace { name, disk, peer_addr } => {
                let expected_disks = self.disks_to_replace(&name, disk)?;
                system::Op::MemberReplace(MemberReplace { name, disk: disk.0, peer_addr, expected_disks })
            }
            call => return Ok(call),
        }))
    }

    /// Returns the disks that the member `name` has now. Fails if a process still runs on one that `new` would replace.
    fn disks_to_replace(&self, name: &str, new: NodeId) -> Result<Vec<u64>, RequestError> {
        let record = self.state.members.iter().find(|record| record.name == name);
        // If `new` is the member's disk already, the request is a retry and replaces nothing.
        let mut disks = record.filter(|record| record.node() != new).into_iter().flat_map(MemberRecord::peers);
        if disks.any(|(disk, _)| disk != new && self.is_reachable(disk)) {
            return Err(RequestError::StillHere { name: name.to_owned() });
        }
        Ok(record.map(MemberRecord::current_disks).unwrap_or_default())
    }

    /// Rejects a write for lack of disk space or memory. This raises no alarm: other stores continue, and retention may
    /// free space.
    fn check_space(&self, group: GroupId, ops: &Ops) -> Result<(), RequestError> {
        let lacks_spare = self.lacks_spare(group) && ops.needs(Space::Spare);
        let Shortage { disk, lacks_memory } = self.shortage(group);
        let grows = ops.weight() == Weight::Growing;
        if lacks_spare || (grows && disk >= DiskLevel::Full) {
            return Err(RequestError::NoSpace);
        }
        if grows && lacks_memory { Err(RequestError::NoMemory) } else { Ok(()) }
    }

    /// Fails while the archive is further behind than the operator allows. A standby may have taken over, so clients
    /// can neither write nor renew a lease.
    fn check_archive(&self, now: Nanos) -> Result<(), RequestError> {
        if self.config.limits.archive == ArchiveMode::Required && now >= self.writable_until {
            return Err(RequestError::Exhausted(
                "the archive is more than --archive-lag-max behind; check its bucket".into(),
            ));
        }
        Ok(())
    }

    /// Whether the group rejects the writes that need `Space::Spare`. Such writes stop early, to leave space on the
    /// disks for the others.
    pub(super) fn lacks_spare(&self, group: GroupId) -> bool {
        self.state.spare_is_used || self.shortage(group).disk >= DiskLevel::Low
    }

    /// The group's resource shortage.
    fn shortage(&self, group: GroupId) -> Shortage {
        if is_data_group(group) {
            self.short_groups.get(&group).copied().unwrap_or_default()
        } else {
            Shortage { disk: self.pressure.quorum, lacks_memory: self.pressure.lacks_memory }
        }
    }

    /// Checks a write against its stores, the cluster version, the size limits and the alarms, and encodes it.
    fn admit(
        &mut self,
        now: Nanos,
        caller: Caller,
        group: GroupId,
        mut ops: Ops,
        by: Option<&Principal>,
    ) -> Result<Pending, RequestError> {
        let FrontendConfig { limits, stores, .. } = &self.config;
        if limits.is_read_only && !ops.as_slice().iter().all(Op::passes_read_only) {
            return Err(RequestError::Invalid("this cluster is a read-only copy of a backup".into()));
        }
        stores.admit(&mut ops, &mut self.rng)?;
        let version = self.state.version;
        if let Some(since) = ops.as_slice().iter().map(Op::since).find(|since| *since > version) {
            let advice = "upgrade all members, then run `triune upgrade finish`";
            let text = format!("this request needs cluster version {since}, but the cluster has {version}; {advice}");
            return Err(RequestError::Invalid(text.into()));
        }

        let wait_max = stores.wait_max(ops.as_slice().iter().map(Op::store));
        let bytes_min = stores.write_bytes_min(ops.as_slice().iter().map(Op::store));
        let own_size_limit = ops.as_slice().iter().filter_map(Op::own_size_limit).min();
        let weight = ops.weight();
        let has_quota = ops.needs(Space::Quota);
        let pending = Pending::of(Waiter::Call(caller.id), ops, by, self.deadline(now, caller, wait_max));

        let head_bytes = pending.command.head.len() - pending.exempt_bytes;
        check_size(head_bytes, limits.request_bytes_max)?;
        if let Some(bytes_max) = own_size_limit {
            check_size(pending.command.bytes(), bytes_max.min(limits.waiting_bytes_max).min(WRITE_BYTES_MAX))?;
        } else if !pending.command.sections.is_empty() {
            // One write may take half of the capacity for waiting writes, or more if its store needs that.
            let bytes_max = bytes_min.clamp(limits.waiting_bytes_max / 2, limits.waiting_bytes_max);
            check_size(pending.command.bytes(), bytes_max.min(REQUEST_BYTES_CEILING))?;
        }

        // An `Essential` write is one that the cluster needs to recover, so no alarm rejects it. A `Growing` one adds
        // data.
        if weight > Weight::Essential && self.state.corrupt {
            return Err(RequestError::Corrupt);
        }
        if weight == Weight::Growing && self.state.no_space {
            return Err(RequestError::NoSpace);
        }
        if has_quota && !self.state.quota_alarms.is_empty() {
            return Err(RequestError::NoSpace);
        }
        // This write would exceed the quota. The member proposes the alarm at the end of the turn.
        if has_quota && self.state.bytes + head_bytes as u64 > limits.quota_bytes {
            self.housekeeping.needs_alarm = true;
            return Err(RequestError::NoSpace);
        }
        let is_bulk = pending.command.bytes() >= limits.bulk.write_bytes_min;
        let is_held = match caller.wait.pacing {
            Pacing::Always => is_bulk,
            Pacing::IfCongested => is_bulk && self.pipeline(group).pacer.is_paused(),
            Pacing::Never => false,
        };
        Ok(Pending { is_held, received_at: now, decided_in: caller.wait.leader_epoch.map(Epoch), ..pending })
    }

    /// Reserves a fifth of the capacity for pending calls for the stores without `Properties::is_multiplexed`. Most
    /// connections have one call at a time, but a single multiplexed one could fill the member.
    fn check_multiplexed_share(&self, call: &Call) -> Result<(), RequestError> {
        let stores = &self.config.stores;
        let is_multiplexed = match call {
            Call::Write { ops, .. } => ops.as_slice().iter().any(|op| stores.is_multiplexed(op.store())),
            Call::Read { query, consistency, .. } => {
                *consistency != Consistency::Local && stores.is_multiplexed(query.store)
            }
            Call::LeaderRequest { request, .. } => stores.is_multiplexed(request.store),
            _ => false,
        };
        let max = self.config.limits.waiting_max;
        if is_multiplexed && self.waiting() >= max - max / 5 { Err(RequestError::Busy) } else { Ok(()) }
    }

    /// Passes a command to its pipeline, unless too much waits already. It is applied after the call `previous`, if
    /// any.
    fn enqueue(&mut self, group: GroupId, pending: Pending, previous: Option<RequestId>) -> Result<(), RequestError> {
        self.check_can_wait()?;
        let needed_bytes = self.waiting_bytes() + pending.command.bytes();
        let free_bytes = self.config.limits.waiting_bytes_max.checked_sub(needed_bytes).ok_or(RequestError::Busy)?;
        // One store may hold only a multiple (`SHARE`) of the capacity that is still free. So the store that takes most
        // is rejected first, and capacity remains for the others.
        let store_bytes: usize = self.busy_pipelines().map(|pipeline| pipeline.window.bytes_of(pending.store)).sum();
        if store_bytes / SHARE > free_bytes {
            return Err(RequestError::Busy);
        }

        let pipeline = self.pipeline(group);
        // The pipeline's window spans all sequence numbers from its oldest pending command on. The group remembers each
        // of them to discard duplicates, so one stuck command must not let the span grow without bound.
        if pipeline.window.span() > SPAN_MAX {
            return Err(RequestError::Busy);
        }
        if let Some(previous) = previous {
            pipeline.push_after(previous, pending)?;
        } else {
            pipeline.push(pending);
        }
        self.proposals += 1;
        Ok(())
    }

    /// Starts a read. A local one goes straight to the state, and any other first gets a read index in its pipeline.
    fn read(
        &mut self,
        turn: &mut Turn<'_>,
        group: GroupId,
        read: Read,
        consistency: Consistency,
    ) -> Result<(), RequestError> {
        if consistency == Consistency::Local {
            // Index 0 is always applied, so the read is served immediately.
            let read = Read { timeline: Timeline::local(turn.now), ..read };
            turn.push_group(group, ToGroup::Read { index: Index::ZERO, reads: vec![read] });
            return Ok(());
        }

        self.check_can_wait()?;
        let pipeline = self.pipeline(group);
        // A follower keeps all reads in one batch, because a second request would wait for the response to the first.
        if consistency == Consistency::Leased && pipeline.role.leads() {
            pipeline.reads.push_leased(read);
        } else {
            pipeline.reads.push(read);
        }
        Ok(())
    }

    /// Starts a request to the group's leader.
    fn start_leader_request(
        &mut self,
        now: Nanos,
        caller: Caller,
        group: GroupId,
        request: LeaderRequest,
    ) -> Result<(), RequestError> {
        self.check_can_ask()?;
        self.check_archive(now)?;
        self.config.stores.require(request.store)?;
        check_size(request.body.len(), (self.config.limits.waiting_bytes_max / 2).min(REQUEST_BYTES_CEILING))?;
        let wait_max = self.config.stores.wait_max([request.store]);
        let read = self.new_read(now, caller, wait_max, ReadKind::LeaderRequest(request));
        let pipeline = self.pipeline(group);
        if pipeline.role.leads() {
            pipeline.reads.push(read);
        } else {
            pipeline.reads.push_remote(read);
        }
        Ok(())
    }

    /// Starts the transfer of group 0's leadership to the member with this ID, as etcd's `MoveLeader` does.
    fn move_leader(&mut self, turn: &mut Turn<'_>, id: RequestId, member: u64) -> Result<(), RequestError> {
        if !self.first().role.leads() {
            return Err(RequestError::NotLeader);
        }
        let to = self.state.members.iter().find(|r| r.member_id == member).ok_or(RequestError::BadTransferee)?.node();
        if to == self.config.node {
            turn.reply(id, self.state.header, Ok(Reply::MoveLeader));
        } else {
            let deadline = turn.now.after(self.time_limit(WAIT_MAX));
            self.request_admin(turn, AdminWait::MoveLeader { id, deadline }, AdminOp::Transfer { to: Some(to) });
        }
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.busy_pipelines().map(|pipeline| pipeline.window.bytes()).sum()
    }

    /// The frontend's part of the status. The replicator and the state machine add theirs.
    fn status(&self) -> Status {
        let mut usage = Usage::default();
        let limits = &self.config.limits;
        usage.record(limits::WAITING_REQUESTS.name, self.waiting() as u64, limits.waiting_max as u64);
        usage.record(limits::WAITING_BYTES.name, self.waiting_bytes() as u64, limits.waiting_bytes_max as u64);
        usage.record(Status::QUOTA, self.state.bytes, limits.quota_bytes);
        Status {
            usage,
            pending: self.waiting() as u64,
            leader_changes: self.leader_changes,
            proposals: (self.proposals, self.pipelines.values().map(|pipeline| pipeline.failed).sum()),
            quota_bytes: self.config.limits.quota_bytes,
            ..Status::default()
        }
    }

    fn new_read(&self, now: Nanos, caller: Caller, wait_max: Nanos, kind: ReadKind) -> Read {
        let deadline = self.deadline(now, caller, wait_max);
        Read { ticket: Ticket::Call(caller.id), kind, deadline, timeline: Timeline::default() }
    }

    fn new_probe(&self, now: Nanos, caller: Caller) -> Pending {
        let probe = ControlOp::Probe(Probe::default());
        Pending::new(Waiter::Call(caller.id), probe.encode(), self.deadline(now, caller, WAIT_MAX))
    }

    /// When a call times out: at the member's own limit, or earlier if its client has requested that.
    fn deadline(&self, now: Nanos, caller: Caller, wait_max: Nanos) -> Nanos {
        now.after(caller.wait.timeout.unwrap_or(Nanos::MAX).min(self.time_limit(wait_max)))
    }
}

const fn check_size(bytes: usize, bytes_max: usize) -> Result<(), RequestError> {
    if bytes > bytes_max { Err(RequestError::TooLarge { bytes, bytes_max }) } else { Ok(()) }
}

/// Accepts exactly one `host:port`.
fn checked_addr(addr: String) -> Result<String, RequestError> {
    let (host, port) = addr.rsplit_once(':').ok_or(RequestError::BadPeerUrl)?;
    let has_port = port.parse::<u16>().is_ok_and(|port| port != 0);
    if host.is_empty() || !has_port || addr.contains(['/', ' ', ',']) {
        return Err(RequestError::BadPeerUrl);
    }
    Ok(addr)
}

/// The sequence numbers that a window may span. The session table can distinguish far more.
const SPAN_MAX: usize = 1 << 18;
