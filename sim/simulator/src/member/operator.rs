//! Simulated operators change the membership during faults. Each retries one task at any member until it succeeds or is
//! rejected. A task that never ends is a failure.

use triune_member::api::{Call, RequestError};
use triune_member::system::MemberRecord;
use triune_sim::{Counters, Rng};
use triune_transport::{Nanos, NodeId};

use crate::member::typed::Reply;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Task {
    /// Add a member: its address and name, whether the request includes the name, and whether it waits for manual
    /// promotion.
    Add { addr: String, name: String, named: bool, learner: bool },
    /// Promote a learner.
    Promote { member: u64 },
    /// Remove a member. `led` is whether it was the leader when the task began.
    Remove { member: u64, led: bool },
    /// Change a member's address.
    Update { member: u64, addr: String },
    /// Transfer the leadership to this member, which may be paused.
    Move { member: u64, paused: bool },
    /// A rolling restart, in which each process first transfers its leadership.
    Restart { left: Vec<usize>, step: RestartStep },
}

/// The state of a rolling restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RestartStep {
    /// The next process starts draining.
    Begin,
    /// It is draining, and is stopped at this deadline at the latest.
    Drains { n: usize, until: Nanos },
    /// It has restarted, and must respond before the next one stops.
    Returns { n: usize, since: Nanos },
}

#[derive(Debug, PartialEq, Eq)]
pub enum TaskResult {
    /// The task is complete.
    Done,
    /// Rejected for a valid reason.
    Rejected,
    /// Retry the call.
    Again,
    /// Rejected for an impossible reason.
    Wrong,
}

#[derive(Debug, Default)]
pub struct Operator {
    pub task: Option<Task>,
    /// Whether a call is in flight.
    pub asked: bool,
    /// The number of attempts.
    pub tries: u32,
}

impl Task {
    /// The call that executes the task, if there is one.
    pub fn call(&self) -> Option<Call> {
        Some(match self.clone() {
            Self::Add { addr, name, named, learner } => {
                Call::MemberAdd { peer_addr: addr, name: if named { name } else { String::new() }, learner }
            }
            Self::Promote { member } => Call::MemberPromote { member },
            Self::Remove { member, .. } => Call::MemberRemove { member },
            Self::Update { member, addr } => Call::MemberUpdate { member, peer_addr: addr },
            Self::Move { member, .. } => Call::MoveLeader(member),
            Self::Restart { .. } => return None,
        })
    }

    /// Interprets a response to the task's call.
    pub fn judge(&self, result: &Result<Reply, RequestError>) -> TaskResult {
        match (self, result) {
            (_, Ok(_)) => TaskResult::Done,
            // The outcome is unknown, or no member was available.
            (
                _,
                Err(
                    RequestError::TimedOut
                    | RequestError::NeverProposed
                    | RequestError::Unknown
                    | RequestError::Ended
                    | RequestError::Stopped
                    | RequestError::NoLeader
                    | RequestError::Busy
                    | RequestError::NotLeader,
                ),
            ) => TaskResult::Again,
            // The first table is not written yet.
            (Self::Add { .. }, Err(RequestError::Unhealthy)) => TaskResult::Again,
            // An earlier attempt succeeded after all.
            (Self::Add { .. }, Err(RequestError::PeerUrlExists | RequestError::MemberExists)) => TaskResult::Done,
            (Self::Remove { .. }, Err(RequestError::MemberNotFound)) => TaskResult::Done,
            (Self::Promote { .. }, Err(RequestError::NotLearner)) => TaskResult::Done,
            (Self::Add { .. }, Err(RequestError::TooManyLearners { .. })) => TaskResult::Rejected,
            (Self::Promote { .. }, Err(RequestError::LearnerNotReady)) => TaskResult::Again,
            (Self::Promote { .. }, Err(RequestError::MemberNotFound | RequestError::TooManyVoters { .. })) => {
                TaskResult::Rejected
            }
            (
                Self::Remove { .. },
                Err(RequestError::Unhealthy | RequestError::NotEnoughStarted | RequestError::Invalid(_)),
            ) => TaskResult::Rejected,
            (Self::Update { .. }, Err(RequestError::MemberNotFound)) => TaskResult::Rejected,
            (Self::Move { .. }, Err(RequestError::BadTransferee | RequestError::TransferTimedOut)) => {
                TaskResult::Rejected
            }
            (_, Err(_)) => TaskResult::Wrong,
        }
    }

    /// Counts the task's completion.
    pub fn count(&self, counters: &mut Counters) {
        counters.hit(match self {
            Self::Add { learner: false, .. } => "member added",
            Self::Add { learner: true, .. } => "learner added",
            Self::Promote { .. } => "promoted by hand",
            Self::Remove { led: false, .. } => "member removed",
            Self::Remove { led: true, .. } => "leader removed",
            Self::Update { .. } => "address changed",
            Self::Move { paused: false, .. } => "leadership moved",
            Self::Move { paused: true, .. } => "leadership moved to a paused member",
            Self::Restart { .. } => "rolling restart",
        });
    }
}

/// The operations allowed in a seed.
#[derive(Clone, Copy, Debug)]
pub struct AllowedTasks {
    /// Whether the membership may change.
    pub changes: bool,
    /// Whether members may be removed. If so, no disk is lost: no cluster is guaranteed to survive a removal and a disk
    /// loss together.
    pub removes: bool,
}

/// The state from which an operator picks a task.
pub struct ClusterView<'a> {
    pub table: &'a [MemberRecord],
    pub leader: Option<NodeId>,
    /// Processes that run, by number.
    pub running: Vec<usize>,
    pub next_name: usize,
}

pub fn draw(rng: &mut Rng, allowed_tasks: AllowedTasks, sight: &ClusterView<'_>) -> Option<Task> {
    let ClusterView { table, leader, .. } = sight;
    let leads = |record: &MemberRecord| *leader == Some(record.node());
    let any = |rng: &mut Rng, which: &dyn Fn(&&MemberRecord) -> bool| {
        let found: Vec<&MemberRecord> = table.iter().filter(which).collect();
        rng.pick(&found).copied().cloned()
    };
    match rng.below(12) {
        0..4 if allowed_tasks.changes && table.len() < MEMBERS_MAX => {
            let name = format!("m{}", sight.next_name);
            let (named, learner) = (rng.coin(), rng.below(3) == 0);
            Some(Task::Add { addr: format!("{name}:2380"), name, named, learner })
        }
        4 | 5 if allowed_tasks.changes => {
            let record = any(rng, &|r| r.learner && r.is_started())?;
            Some(Task::Promote { member: record.member_id })
        }
        6 | 7 if allowed_tasks.removes => {
            let of_leader = rng.below(3) == 0;
            let record = any(rng, &|r| !of_leader || leads(r))?;
            Some(Task::Remove { member: record.member_id, led: leads(&record) })
        }
        8 => {
            let record = any(rng, &|r| r.is_started())?;
            let addr = format!("{}-{}:2380", record.name, rng.below(1_000));
            Some(Task::Update { member: record.member_id, addr })
        }
        9 | 10 => {
            let record = any(rng, &|r| !r.learner && !leads(r))?;
            Some(Task::Move { member: record.member_id, paused: rng.coin() })
        }
        11 => Some(Task::Restart { left: sight.running.clone(), step: RestartStep::Begin }),
        _ => None,
    }
}

/// The maximum size to which operators grow a cluster.
const MEMBERS_MAX: usize = 6;
