//! Runs the operators' tasks against the members. `crate::member::operator` draws the tasks and checks the responses.

use triune_consensus::{MachineInput, Role};
use triune_member::api::{Request, RequestError, RequestId};
use triune_member::system::MemberRecord;
use triune_member::testing::Member;
use triune_transport::{Nanos, NodeId};

use super::{Ev, LOOK_EVERY, Simulation, Workload};
use crate::member::node::Node;
use crate::member::operator::{self, ClusterView, Operator, RestartStep, Task, TaskResult};
use crate::member::typed::Reply;

impl Simulation {
    pub(super) fn operate(&mut self, o: usize) -> Result<(), String> {
        if self.stopped {
            return Ok(());
        }
        let look = self.now.after(Nanos(self.rng.range(LOOK_EVERY.0 / 2, LOOK_EVERY.0 * 2)));
        self.events.push(look, Ev::Operator(o));
        if self.operators[o].asked {
            return Ok(());
        }
        if self.operators[o].task.is_none() && !self.quiet && self.rng.below(3) == 0 {
            self.begin_task(o)?;
        }
        let Some(task) = self.operators[o].task.clone() else { return Ok(()) };
        if let Task::Restart { left, step } = task {
            return self.restart(o, left, step);
        }
        let running = self.running();
        let leader = running.iter().copied().find(|n| self.leads(*n));
        let via = match task {
            // Only the leader can.
            Task::Move { .. } => leader,
            _ => self.rng.pick(&running).copied(),
        };
        if let Task::Move { .. } = task
            && (self.operators[o].tries > 20 || self.quiet)
        {
            self.operators[o].task = None;
            return Ok(());
        }
        let (Some(via), Some(call)) = (via, task.call()) else { return Ok(()) };
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.tasks.insert(id, (o, via));
        self.operators[o].asked = true;
        self.operators[o].tries += 1;
        self.input(via, MachineInput::Request(Request::call(id, call)))
    }

    fn begin_task(&mut self, o: usize) -> Result<(), String> {
        let running = self.running();
        let Some(member) = self.newest() else { return Ok(()) };
        let table: Vec<MemberRecord> = member.members().cloned().collect();
        let leader = running.iter().find(|n| self.leads(**n)).map(|n| self.nodes[*n].id);
        let restarting = self.operators.iter().any(|op| matches!(op.task, Some(Task::Restart { .. })));
        let adding = self.operators.iter().any(|op| matches!(op.task, Some(Task::Add { .. })));
        let sight = ClusterView { table: &table, leader, running, next_name: self.nodes.len() + 1 };
        let task = operator::draw(&mut self.rng, self.allowed_tasks, &sight);
        let task = task.filter(|task| match task {
            Task::Restart { left, .. } => !restarting && !left.is_empty(),
            // Their names are given by number.
            Task::Add { .. } => !adding,
            _ => true,
        });
        if let Some(Task::Move { member, paused: true }) = &task {
            let record = table.iter().find(|r| r.member_id == *member);
            let target = record.and_then(|r| self.nodes.iter().position(|node| node.id == r.node()));
            if let Some(n) = target.filter(|n| self.nodes[*n].member.is_some() && !self.nodes[*n].paused) {
                self.nodes[n].paused = true;
                self.events.push(self.now.after(self.rng.exponential(Nanos::from_secs(2))), Ev::Resume(n));
            }
        }
        self.operators[o] = Operator { task, asked: false, tries: 0 };
        Ok(())
    }

    fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some() && !self.nodes[*n].paused).collect()
    }

    fn leads(&self, n: usize) -> bool {
        self.nodes[n].member.as_ref().and_then(Member::view).is_some_and(|view| view.role == Role::Leader)
    }

    pub(super) fn task_answered(&mut self, o: usize, result: &Result<Reply, RequestError>) -> Result<(), String> {
        self.operators[o].asked = false;
        let Some(task) = self.operators[o].task.clone() else { return Ok(()) };
        self.trace.event(self.now, NodeId(0), "operator task", &(&task, result.is_ok()));
        match task.judge(result) {
            TaskResult::Again => return Ok(()),
            TaskResult::Wrong => return Err(format!("{task:?} was answered {result:?}")),
            TaskResult::Rejected => self.counters.hit("operator task rejected"),
            TaskResult::Done => {
                task.count(&mut self.counters);
                if let Task::Add { addr, name, .. } = task {
                    self.arrive(name, addr);
                }
            }
        }
        self.operators[o].task = None;
        Ok(())
    }

    /// Sets up the process of an added member after a delay.
    fn arrive(&mut self, name: String, addr: String) {
        let id = NodeId(1_000 + self.rng.below(1 << 30));
        let mut node = Node { trusts_clocks: self.nodes[0].trusts_clocks, ..Node::new(id, name, &mut self.rng) };
        node.archive = self.nodes[0].archive;
        (node.blank, node.late, node.added, node.addr) = (true, true, true, addr);
        self.zones.configure(self.nodes.len(), &mut node);
        self.nodes.push(node);
        // Resume from another watch's position, which is not compacted yet.
        let longest = self.orders.iter().max_by_key(|order| order.len()).cloned().unwrap_or_default();
        self.orders.push(longest);
        let at = self.now.after(self.rng.exponential(Nanos::from_millis(500)));
        self.events.push(at, Ev::Rejoin(self.nodes.len() - 1));
    }

    fn restart(&mut self, o: usize, mut left: Vec<usize>, step: RestartStep) -> Result<(), String> {
        let step = match step {
            RestartStep::Begin => {
                left.retain(|n| !self.nodes[*n].gone);
                let Some(n) = left.pop() else {
                    Task::Restart { left, step }.count(&mut self.counters);
                    self.operators[o].task = None;
                    return Ok(());
                };
                self.input(n, MachineInput::Request(Request::Drain))?;
                RestartStep::Drains { n, until: self.now.after(Nanos::from_secs(3)) }
            }
            RestartStep::Drains { n, until } => {
                if self.nodes[n].drained || self.now >= until || self.nodes[n].member.is_none() {
                    self.stop(n, false);
                    self.start(n)?;
                    RestartStep::Returns { n, since: self.now }
                } else {
                    step
                }
            }
            RestartStep::Returns { n, since } => {
                let answers = match self.plan.workload {
                    // It has no client of the key-value store.
                    Workload::Slots | Workload::SlotsWithoutReceipts => {
                        self.nodes[n].member.as_ref().and_then(Member::view).is_some_and(|it| it.leader.is_some())
                    }
                    _ => self.nodes[n].answered_at.is_some_and(|at| at >= since),
                };
                if answers || self.nodes[n].gone || self.nodes[n].blank { RestartStep::Begin } else { step }
            }
        };
        self.operators[o].task = Some(Task::Restart { left, step });
        Ok(())
    }
}
