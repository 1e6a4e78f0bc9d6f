//! The short seeds in which all slots move between group 0 and the data groups, and what every seed observes of the slots.
//!
//! A short seed begins without clients or faults, until its data groups have slots. Its clients are those of the Redis
//! servers, and the transactions across groups. Besides their own checks, it requires after the faults:
//!
//! 1. Each kind of client writes again.
//! 2. The slots reach their goal.
//! 3. No key stays locked, and group 0 forgets every decision.

use std::collections::{BTreeMap, BTreeSet};

use triune_cache::internal::partition::{Layout, SlotMap, Step};
use triune_cache::internal::store::Op;
use triune_cache::internal::{End, Replies};
use triune_cache::testing::server::{DurableRequest, DurableResult, Effect, Input};
use triune_member::api::{Call, FIRST_GROUP, Request};
use triune_member::testing::Member;
use triune_sim::{Chaos, Counters, FaultClass, NetConfig, Ppm, Rng, Swarm};
use triune_storage::Position;
use triune_transport::{GroupId, Nanos, NodeId};

use super::degraded::CALM_FOR;
use super::{Ev, FAULTS, OPERATORS, Simulation};
use crate::member::node::Node;
use crate::member::operator::Task;

/// Events that must occur over many seeds.
pub const OF_SLOTS: [&str; 8] = [
    "data group activated",
    "durable request forwarded",
    "call of a coordinator forwarded",
    "forwarded call not run",
    "handover with requests in flight",
    "forwarded write answered from its receipt",
    "inquiry found no write",
    CLOSED_IN_DOUBT,
];

/// Additional events of the short seeds.
pub const OF_SLOT_WORKLOAD: [&str; 10] = [
    "cache spread",
    "cache gathered",
    "data group activated after its links were dropped",
    "forwarded call with an unknown outcome",
    "commit across groups and stores",
    "clients kept in the move of a group",
    "message delivered",
    "replica erased",
    "member let in",
    "member removed",
];

pub(super) const CLOSED_IN_DOUBT: &str = "connection closed in doubt";

/// What the inputs and the effects of one server have shown of the slots.
#[derive(Default)]
pub(super) struct SlotView {
    map: SlotMap,
    /// Whether this member's replica of group 0 has a move in progress, or a goal that needs one.
    has_moves: bool,
    /// The data groups that have had slots or a move. Each that has neither now has the time since then.
    groups: BTreeMap<GroupId, Option<Nanos>>,
    /// The groups of the durable requests that this member's replicas work on, by the server's number.
    requests: BTreeMap<u64, GroupId>,
    /// The requests with a receipt that they work on.
    receipts: BTreeMap<u64, ReceiptUse>,
    /// The last time at which no receipt could help a write of this member's clients: its own replica did not know an
    /// outcome, a data group lost its last slot, or its clock was minutes behind.
    pub(super) excused_at: Nanos,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum ReceiptUse {
    Write,
    Inquiry { sender: NodeId, sent_ms: u64 },
}

impl SlotView {
    pub(super) fn group_of(&self, key: &str) -> GroupId {
        self.map.group_of(triune_cache::slot(key.as_bytes()))
    }

    /// Returns what a request that has ended did with its receipt, if it had one.
    pub(super) fn take_receipt(&mut self, number: u64) -> Option<ReceiptUse> {
        self.receipts.remove(&number)
    }

    pub(super) fn observe_input(&mut self, now: Nanos, input: &Input, counters: &mut Counters) {
        match input {
            Input::Ownership(FIRST_GROUP, ownership) => {
                let Layout { map, moving, .. } = &ownership.layout;
                self.has_moves = moving.is_some() || map.moves_to(&ownership.goal).next().is_some();
            }
            Input::Durable(number, result) => {
                let is_own = self.requests.remove(number).is_none();
                if is_own && matches!(result, DurableResult::Unknown) {
                    self.excused_at = now;
                }
            }
            Input::HandOver(group, ..) if self.requests.values().any(|other| other == group) => {
                counters.hit("handover with requests in flight");
            }
            _ => {}
        }
    }

    pub(super) fn observe_effect(&mut self, now: Nanos, effect: &Effect, layout: &Layout, counters: &mut Counters) {
        if let Effect::Durable(number, _, request) = effect {
            self.receipts.extend(receipt_use(request).map(|used| (*number, used)));
        }
        match effect {
            Effect::Routing => self.observe_layout(now, layout, counters),
            Effect::Durable(number, group, DurableRequest::InTerm(_, request))
                if !matches!(**request, DurableRequest::Step(Step::RegisterLeader(_))) =>
            {
                self.requests.insert(*number, *group);
                counters.add("durable request forwarded", matches!(**request, DurableRequest::Write(_)).into());
            }
            Effect::Cancel(number) => _ = self.requests.remove(number),
            Effect::Answer(_, DurableResult::Txn(_)) => counters.hit("call of a coordinator forwarded"),
            Effect::Answer(_, DurableResult::NotRun) => counters.hit("forwarded call not run"),
            Effect::Answer(_, DurableResult::Unknown) => counters.hit("forwarded call with an unknown outcome"),
            _ => {}
        }
    }

    fn observe_layout(&mut self, now: Nanos, layout: &Layout, counters: &mut Counters) {
        let with_slots = layout.map.groups();
        if layout.map != self.map {
            counters.add("cache spread", (with_slots.len() > 1 && !with_slots.contains(&FIRST_GROUP)).into());
            counters.add("cache gathered", (with_slots == [FIRST_GROUP]).into());
            self.map.clone_from(&layout.map);
        }

        let moving = layout.moving.into_iter().flat_map(|span| [layout.source(), span.group()]);
        let active = BTreeSet::from_iter(with_slots.into_iter().chain(moving).filter(|group| *group != FIRST_GROUP));
        for (_, since) in self.groups.iter_mut().filter(|(group, _)| !active.contains(group)) {
            self.excused_at = self.excused_at.max(*since.get_or_insert(now));
        }
        for group in active {
            match self.groups.insert(group, None) {
                None => counters.hit("data group activated"),
                Some(Some(since)) if now.since(since) > INACTIVE_AFTER => {
                    counters.hit("data group activated after its links were dropped");
                }
                Some(_) => {}
            }
        }
    }
}

fn receipt_use(request: &DurableRequest) -> Option<ReceiptUse> {
    match request {
        DurableRequest::InTerm(_, request) => receipt_use(request),
        DurableRequest::Write(batch) => {
            let receipt = batch.receipt.as_ref()?;
            let sender = NodeId(u64::from_be_bytes(*receipt.key.first_chunk()?));
            let inquiry = ReceiptUse::Inquiry { sender, sent_ms: receipt.sent_ms };
            Some(if batch.commands.is_empty() { inquiry } else { ReceiptUse::Write })
        }
        _ => None,
    }
}

/// Plants a repeat: a forwarded write stores no receipt, so an inquiry reports that it has not run.
pub(super) fn drop_receipt(request: &mut DurableRequest) {
    match request {
        DurableRequest::InTerm(_, request) => drop_receipt(request),
        DurableRequest::Write(batch) if !batch.commands.is_empty() => batch.receipt = None,
        _ => {}
    }
}

/// Draws faults of which at least one kind interrupts a member.
pub(super) fn draw_swarm(rng: &mut Rng) -> Swarm {
    loop {
        let swarm = Swarm::draw(rng, &FAULTS, Nanos::from_millis(400));
        let interruptions = [FaultClass::Kill, FaultClass::PowerLoss, FaultClass::Partition, FaultClass::Pause];
        if interruptions.iter().any(|class| swarm.strength(*class) != Ppm::NEVER) {
            return swarm;
        }
    }
}

impl Simulation {
    /// Runs a short seed, with at least `steps` steps under faults. If it `fills_memory`, that is its last phase.
    pub(super) fn live_with_slots(&mut self, steps: u64, fills_memory: bool) -> Result<(), String> {
        self.place_slots()?;

        for event in [Ev::SpanningClient, Ev::RedisClient, Ev::Listener, Ev::Signals, Ev::ScriptClient] {
            self.events.push(self.now, event);
        }
        for o in 0..OPERATORS {
            self.events.push(self.now, Ev::Operator(o));
        }
        let disks = Vec::from_iter(self.nodes.iter().map(|node| node.id));
        self.chaos = Chaos::new(self.chaos.swarm().clone(), &disks, self.now, &self.rng);
        self.plan_chaos();
        let end = self.steps + steps;
        while self.steps < end || self.chaos.drawn() == 0 {
            self.turn()?;
        }

        self.calm_down()?;
        self.expect("each kind of client writes", Nanos::from_secs(60), |w| {
            let has_committed = w.spanning.as_ref().is_some_and(|clients| clients.written_at > w.phase_at);
            Ok(has_committed && w.scripts.written_at > w.phase_at && w.redis.have_written_since(w.phase_at))
        })?;
        if self.rng.below(40) == 0 {
            self.slowdown = 30;
            self.end_changes()?;
            self.let_pass(CALM_FOR)?;
            self.move_with_subscribers(&Vec::from_iter(self.servers.keys().copied()))?;
        }
        if fills_memory {
            self.slowdown = 30;
            self.end_changes()?;
        }

        (self.stopped, self.slowdown) = (true, 1);
        self.await_redis_clients()?;
        self.await_slots()?;
        self.await_forgotten_decisions()?;
        for member in self.nodes.iter().flat_map(|node| &node.member) {
            member.check_invariants();
        }
        self.scripts.judge(&mut self.counters)?;
        if fills_memory { self.fill_memory() } else { Ok(()) }
    }

    /// Returns the result that a member's server gets for a request. A crash rarely falls between the commit of a forwarded
    /// write and its response. So during the faults, some of them get an unknown outcome, as after a timeout.
    pub(super) fn tamper_with_result(&mut self, n: usize, number: u64, result: DurableResult) -> DurableResult {
        let used = self.servers.get_mut(&n).and_then(|thread| thread.slots.take_receipt(number));
        let DurableResult::Replies(Replies { end, .. }) = &result else { return result };
        match (used, end) {
            (Some(_), _) if !self.quiet && self.rng.below(12) == 0 => return DurableResult::Unknown,
            (Some(ReceiptUse::Inquiry { sender, sent_ms }), End::Unknown) => {
                self.counters.hit("forwarded write without stored replies");
                self.excuse_if_late(sender, sent_ms);
            }
            (Some(ReceiptUse::Inquiry { .. }), End::TryAgain) => self.counters.hit("inquiry found no write"),
            (Some(ReceiptUse::Inquiry { .. }), _) => self.counters.hit("forwarded write answered from its receipt"),
            _ => {}
        }
        result
    }

    /// An inquiry counts as too late if its sender's clock was minutes behind the log's. The only other reason for an
    /// unknown outcome here is that the sender has moved on to its next write, and then no client waits.
    fn excuse_if_late(&mut self, sender: NodeId, sent_ms: u64) {
        // The limit is 120 s. The stamp of the entry may be somewhat ahead of these estimates.
        let is_late = self.servers.keys().any(|n| self.reading(*n).0.unix_ms >= sent_ms + 60_000);
        for (_, thread) in self.servers.iter_mut().filter(|(n, _)| is_late && self.nodes[**n].id == sender) {
            thread.slots.excused_at = self.now;
        }
    }

    pub(super) fn await_slots(&mut self) -> Result<(), String> {
        self.expect("the slots reach their goal", Nanos::from_secs(60), |w| {
            let has_ended = |n: &usize| w.groups_led_by(*n).contains(&0) && !w.servers[n].slots.has_moves;
            Ok(w.servers.keys().any(has_ended))
        })
    }

    /// Starts the members, adds the data groups, and moves the first slots there.
    fn place_slots(&mut self) -> Result<(), String> {
        self.quiet = true;
        (0..self.nodes.len()).try_for_each(|n| self.start(n))?;
        self.events.push(self.now, Ev::Mover);
        self.events.push(Nanos::from_secs(1), Ev::Wall);
        self.expect("the data groups have leaders", Nanos::from_secs(60), |w| {
            let led = BTreeSet::from_iter((0..w.nodes.len()).flat_map(|n| w.groups_led_by(n)));
            Ok(led.len() > w.moves.total as usize)
        })?;
        let data_groups = self.groups().split_off(1);
        let clients = self.spanning.as_mut().expect("this workload has them");
        let goal = clients.first_goal(&data_groups);
        self.call_member(0, Call::write(Op::Step(Step::SetGoal(goal.clone()))));
        self.expect("the first slots move", Nanos::from_secs(60), |w| Ok(w.servers[&0].slots.map == goal))?;
        self.quiet = false;
        Ok(())
    }

    /// Ends all faults, also those that the other seeds keep, and a rolling restart after its current member.
    fn calm_down(&mut self) -> Result<(), String> {
        self.end_faults()?;
        self.net.set_config(NetConfig { loss: Ppm::NEVER, bytes_per_s: None, ..self.net.config().clone() });
        self.sync_mean = Nanos::from_micros(200);
        self.slowdown = 2;
        if let Some(clients) = &mut self.spanning {
            clients.has_faults = false;
        }
        for operator in &mut self.operators {
            if let Some(Task::Restart { left, .. }) = &mut operator.task {
                left.clear();
            }
        }
        self.expect("the rolling restart ends", Nanos::from_secs(60), |w| {
            Ok(!w.operators.iter().any(|operator| matches!(operator.task, Some(Task::Restart { .. }))))
        })
    }

    /// Checks rule 3 on the rows of each group's newest replica. The digests show that the others agree.
    fn await_forgotten_decisions(&mut self) -> Result<(), String> {
        let end = self.now.after(Nanos::from_secs(30));
        while !self.groups().into_iter().all(|group| self.is_finished(group)) {
            if self.now > end {
                let views = Vec::from_iter(self.nodes.iter().map(Node::describe));
                return Err(format!("a lock or a decision remains\n{}", views.join("\n")));
            }
            for n in Vec::from_iter(self.servers.keys().copied()) {
                self.tell_member(n, Request::Flush);
            }
            self.let_pass(Nanos::from_millis(100))?;
        }
        Ok(())
    }

    fn is_finished(&self, group: GroupId) -> bool {
        let replicas = self.nodes.iter().filter_map(|node| Some((applied(node.member.as_ref()?, group)?, node)));
        let Some((position, node)) = replicas.max_by_key(|(position, _)| position.index) else { return false };
        node.flushed(group) == position && crate::member::spanning::nothing_remains(&[node.files.store(group).0])
    }
}

fn applied(member: &Member, group: GroupId) -> Option<Position> {
    let mut data_groups = member.groups().filter(|(hosted, ..)| *hosted == group).map(|(_, position, _)| position);
    if group == FIRST_GROUP { Some(member.position()) } else { data_groups.next() }
}

/// A little more than a server keeps its link to a group without slots.
const INACTIVE_AFTER: Nanos = Nanos::from_millis(3_200);
