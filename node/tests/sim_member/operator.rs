//! Operators: people who change who is a member while the world goes wrong. Each has one errand at a time and asks again,
//! at any door, until it is done or clearly refused; an errand that never ends is a failure of the cluster.

use triune_node::member::api::{Call, Refusal, Reply};
use triune_node::member::stores::system::MemberRecord;
use triune_sim::{Counters, Rng};
use triune_transport::{Nanos, NodeId};

/// What one is about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Errand {
    /// A new member: the address it will have, its name, whether the name is said at once, whether it waits for a
    /// promotion by hand.
    Add { addr: String, name: String, named: bool, learner: bool },
    /// A learner shall vote.
    Promote { member: u64 },
    /// A member shall go. `led`: it led when that was wished.
    Remove { member: u64, led: bool },
    /// A member has another address from now on.
    Update { member: u64, addr: String },
    /// The leadership shall go to this member, which stands still just then or not.
    Move { member: u64, paused: bool },
    /// Every process is restarted, one after the other, each after it gave its leadership away.
    Restart { left: Vec<usize>, step: RestartStep },
}

/// Where a rolling restart is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RestartStep {
    /// The next process is told to drain.
    Begin,
    /// It drains; no later than this it is stopped.
    Drains { n: usize, until: Nanos },
    /// It is back and must answer before the next one goes.
    Returns { n: usize, since: Nanos },
}

/// How a call of an errand went.
#[derive(Debug, PartialEq, Eq)]
pub enum Went {
    /// The errand is done.
    Done,
    /// Refused for good reason: somebody else must do something first.
    GivenUp,
    /// Ask again.
    Again,
    /// It cannot have been refused like that.
    Wrong,
}

/// One of them.
#[derive(Debug, Default)]
pub struct Operator {
    pub errand: Option<Errand>,
    /// A call of it is under way.
    pub asked: bool,
    /// How often it was asked.
    pub tries: u32,
}

impl Errand {
    /// The call that carries it out; `None`: it is no call.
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

    /// What an answer means for it.
    pub fn judge(&self, result: &Result<Reply, Refusal>) -> Went {
        match (self, result) {
            (_, Ok(_)) => Went::Done,
            // Nobody knows, or nobody was there to know.
            (
                _,
                Err(
                    Refusal::TimedOut
                    | Refusal::NeverProposed
                    | Refusal::Unknown
                    | Refusal::Ended
                    | Refusal::Stopped
                    | Refusal::NoLeader
                    | Refusal::Busy
                    | Refusal::NotLeader,
                ),
            ) => Went::Again,
            // The first table is not written yet.
            (Self::Add { .. }, Err(Refusal::Unhealthy)) => Went::Again,
            // An earlier try of the same was carried out after all.
            (Self::Add { .. }, Err(Refusal::PeerUrlExists | Refusal::MemberExists)) => Went::Done,
            (Self::Remove { .. }, Err(Refusal::MemberNotFound)) => Went::Done,
            (Self::Promote { .. }, Err(Refusal::NotLearner)) => Went::Done,
            (Self::Add { .. }, Err(Refusal::TooManyVoters { .. } | Refusal::TooManyLearners { .. })) => Went::GivenUp,
            (Self::Promote { .. }, Err(Refusal::LearnerNotReady)) => Went::Again,
            (Self::Promote { .. }, Err(Refusal::MemberNotFound | Refusal::TooManyVoters { .. })) => Went::GivenUp,
            (Self::Remove { .. }, Err(Refusal::Unhealthy | Refusal::NotEnoughStarted)) => Went::GivenUp,
            (Self::Update { .. }, Err(Refusal::MemberNotFound)) => Went::GivenUp,
            (Self::Move { .. }, Err(Refusal::BadTransferee | Refusal::TransferTimedOut)) => Went::GivenUp,
            (_, Err(_)) => Went::Wrong,
        }
    }

    /// Counts that it was done.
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

/// What may be done in a seed.
#[derive(Clone, Copy, Debug)]
pub struct Licence {
    /// Members change at all.
    pub changes: bool,
    /// Members are removed. Then no disk is lost: a removal in force and a lost disk together may be more than the
    /// voters left can survive, in any cluster.
    pub removes: bool,
}

/// What an operator sees when it looks for something to do.
pub struct Sight<'a> {
    pub table: &'a [MemberRecord],
    pub leader: Option<NodeId>,
    /// Processes that run, by number.
    pub running: Vec<usize>,
    pub next_name: usize,
}

/// Draws an errand.
pub fn draw(rng: &mut Rng, licence: Licence, sight: &Sight<'_>) -> Option<Errand> {
    let Sight { table, leader, .. } = sight;
    let leads = |record: &MemberRecord| *leader == Some(record.node());
    let any = |rng: &mut Rng, which: &dyn Fn(&&MemberRecord) -> bool| {
        let found: Vec<&MemberRecord> = table.iter().filter(which).collect();
        rng.pick(&found).copied().cloned()
    };
    match rng.below(12) {
        0..4 if licence.changes && table.len() < MEMBERS_MAX => {
            let name = format!("m{}", sight.next_name);
            let (named, learner) = (rng.coin(), rng.below(3) == 0);
            Some(Errand::Add { addr: format!("{name}:2380"), name, named, learner })
        }
        4 | 5 if licence.changes => {
            let record = any(rng, &|r| r.learner && r.is_started())?;
            Some(Errand::Promote { member: record.member_id })
        }
        6 | 7 if licence.removes => {
            let of_leader = rng.below(3) == 0;
            let record = any(rng, &|r| !of_leader || leads(r))?;
            Some(Errand::Remove { member: record.member_id, led: leads(&record) })
        }
        8 => {
            let record = any(rng, &|r| r.is_started())?;
            let addr = format!("{}-{}:2380", record.name, rng.below(1_000));
            Some(Errand::Update { member: record.member_id, addr })
        }
        9 | 10 => {
            let record = any(rng, &|r| !r.learner && !leads(r))?;
            Some(Errand::Move { member: record.member_id, paused: rng.coin() })
        }
        11 => Some(Errand::Restart { left: sight.running.clone(), step: RestartStep::Begin }),
        _ => None,
    }
}

/// Members an operator lets a cluster grow to.
const MEMBERS_MAX: usize = 6;
