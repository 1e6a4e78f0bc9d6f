//! Timeouts, limits and options of every protocol, in one place.

use triune_transport::{Nanos, NodeId};

use super::{Branch, CommitError, Outcome};

/// How a machine behaves. Plain values; [`Config::validate`] says what cannot work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The node this machine is at.
    pub node: NodeId,
    /// What may be asked of it.
    pub limits: Limits,
    /// How long to wait for an answer before asking again. Default 200 ms: many round trips and forced writes.
    pub resend: Nanos,
    /// How often a vote is asked for before its absence counts as a no. Default 10, so 2 s with `resend`.
    pub vote_attempts: u32,
    /// How long a participant waits for a decision before it asks about it, and then between questions. Default 500 ms.
    pub inquire: Nanos,
    /// How long a resource may take to prepare before the participant votes no for it, and to carry out an outcome
    /// before it is told again. Default 5 s.
    pub resource_timeout: Nanos,
    /// Log records before a checkpoint is written. Default 4,096.
    pub checkpoint_records: usize,
    /// Whether an in-doubt participant of two-phase commit settles by itself, and how. Default `None`: never. (The other
    /// protocols end doubt without it; by hand any participant can be settled.)
    pub heuristic: Option<Heuristic>,
    /// Two-phase commit's variants and shortcuts.
    pub two_phase: TwoPhaseOptions,
    /// Paxos Commit's sites.
    pub paxos: PaxosOptions,
    /// A bug to run with; absent from production.
    #[cfg(feature = "mutants")]
    pub mutant: Option<super::Mutant>,
}

/// What may be asked of a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Participants in one transaction; at most 1,024. Default 64.
    pub participants_max: usize,
    /// Bytes of work in one transaction, all participants together. Default 4 MiB.
    pub request_bytes_max: usize,
    /// Transactions under way at one machine. Default 10,000. The same at the acceptors of Paxos Commit as at its
    /// coordinators, or more: there each coordinator has room for twice as many, and for `remembered_max`.
    pub transactions_max: usize,
    /// Outcomes a coordinator keeps for clients that ask again; its low-water mark follows. Default 65,536.
    pub remembered_max: usize,
    /// Bytes of redo a participant keeps: of branches in doubt, and of those carried out that its resource has not made
    /// durable. It asks the resource to flush when a quarter of that is new; beyond it, it refuses. At least
    /// `request_bytes_max`, at most 96 MiB: a log's batch holds twice as much, and its checkpoint is one. Default 64 MiB.
    pub held_bytes_max: usize,
}

/// A decision taken without the coordinator's, because waiting costs more. It may contradict; then it is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heuristic {
    /// After so many unanswered questions (`Config::inquire` apart).
    pub inquiries: u32,
    /// What is done.
    pub outcome: Outcome,
}

/// What a coordinator without a record of a transaction says (Mohan, Lindsay, Obermarck 1986).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum Presumption {
    /// Everything is acknowledged, commit and abort alike; for audit.
    Nothing = 0,
    /// Aborted: aborts cost no forced write and no acknowledgement.
    #[default]
    Abort = 1,
    /// Committed: commits cost no acknowledgement, at the price of a forced record at the start.
    Commit = 2,
}

impl Presumption {
    /// The presumption with this number.
    pub const fn from_u8(n: u8) -> Option<Self> {
        match n {
            0 => Some(Self::Nothing),
            1 => Some(Self::Abort),
            2 => Some(Self::Commit),
            _ => None,
        }
    }
}

/// Variants and shortcuts of two-phase commit. Each is the coordinator's choice, and travels with the transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TwoPhaseOptions {
    /// What is presumed. Default [`Presumption::Abort`].
    pub presumption: Presumption,
    /// Whether participants without changes may drop out at the vote. Default true.
    pub read_only: bool,
    /// Whether a lone participant decides by itself. Default true.
    pub one_phase: bool,
    /// Whether the last participant decides for all once the others have prepared. Default false: it makes the
    /// coordinator wait for that participant's recovery.
    pub last_agent: bool,
    /// Whether participants in doubt ask each other too. Default true.
    pub cooperative: bool,
}

impl Default for TwoPhaseOptions {
    fn default() -> Self {
        Self { presumption: Presumption::Abort, read_only: true, one_phase: true, last_agent: false, cooperative: true }
    }
}

/// Sites of Paxos Commit (Gray, Lamport 2004).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PaxosOptions {
    /// The 2F+1 acceptors. Empty where Paxos Commit is not used.
    pub acceptors: Vec<NodeId>,
    /// Nodes that may lead, in the order of precedence.
    pub leaders: Vec<NodeId>,
    /// Whether acceptors tell the participants directly (section 5: faster Paxos Commit).
    pub faster: bool,
    /// Ids a coordinator reserves by one forced write, so that it need not write when it begins; after a crash it closes
    /// those it knows nothing of. At most 65,536. Default 64.
    pub reserve: u64,
}

impl Default for PaxosOptions {
    fn default() -> Self {
        Self { acceptors: Vec::new(), leaders: Vec::new(), faster: false, reserve: 64 }
    }
}

/// What a [`Config`] cannot be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// An id of 0 names nobody.
    #[error("node id must not be 0")]
    NodeZero,
    /// A limit or span of 0 stops everything.
    #[error("{field} must be at least 1")]
    Zero {
        /// Which.
        field: &'static str,
    },
    /// A value beyond what the formats hold.
    #[error("{field} must be at most {max}")]
    TooLarge {
        /// Which.
        field: &'static str,
        /// The bound.
        max: usize,
    },
    /// A value below what another needs.
    #[error("{field} must be at least {min}")]
    TooSmall {
        /// Which.
        field: &'static str,
        /// The bound.
        min: usize,
    },
    /// Without a majority nothing is chosen; an even number tolerates no more than the odd one below it.
    #[error("the acceptors must be distinct and odd in number; found {count}")]
    Acceptors {
        /// How many.
        count: usize,
    },
}

/// Bound of [`Limits::participants_max`]: lists are counted in 16 bits and searched linearly.
const PARTICIPANTS_BOUND: usize = 1_024;
/// Bound of [`Limits::request_bytes_max`]: well below a transport's frame.
const REQUEST_BYTES_BOUND: usize = 64 << 20;

/// Bound of [`Limits::held_bytes_max`]: a checkpoint and a turn's promises fit one batch of the log.
const HELD_BYTES_BOUND: usize = 96 << 20;

/// Bound of [`PaxosOptions::reserve`]: what a crash may leave to close.
pub(super) const RESERVE_BOUND: u64 = 65_536;

impl Default for Limits {
    fn default() -> Self {
        Self {
            participants_max: 64,
            request_bytes_max: 4 << 20,
            transactions_max: 10_000,
            remembered_max: 65_536,
            held_bytes_max: 64 << 20,
        }
    }
}

impl Limits {
    /// Whether a transaction of these branches may be begun.
    ///
    /// # Errors
    /// Which limit it breaks.
    pub fn check(&self, branches: &[Branch]) -> Result<(), CommitError> {
        if branches.is_empty() {
            return Err(CommitError::Empty);
        }
        if branches.len() > self.participants_max {
            return Err(CommitError::TooManyParticipants { count: branches.len(), count_max: self.participants_max });
        }
        let mut nodes: Vec<NodeId> = branches.iter().map(|branch| branch.node).collect();
        nodes.sort_unstable();
        if let Some([node, _]) = nodes.array_windows::<2>().find(|[a, b]| a == b) {
            return Err(CommitError::Duplicate { node: *node });
        }
        let bytes = branches.iter().map(|branch| branch.body.len()).sum();
        if bytes > self.request_bytes_max {
            return Err(CommitError::TooLarge { bytes, bytes_max: self.request_bytes_max });
        }
        Ok(())
    }
}

impl Config {
    /// The defaults for a machine at `node`.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            limits: Limits::default(),
            resend: Nanos::from_millis(200),
            vote_attempts: 10,
            inquire: Nanos::from_millis(500),
            resource_timeout: Nanos::from_secs(5),
            checkpoint_records: 4_096,
            heuristic: None,
            two_phase: TwoPhaseOptions::default(),
            paxos: PaxosOptions::default(),
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }

    /// Checks the values and their relations.
    ///
    /// # Errors
    /// The first that does not hold.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.node.0 == 0 {
            return Err(ConfigError::NodeZero);
        }
        let at_least_one = [
            ("resend", self.resend.0 > 0),
            ("vote_attempts", self.vote_attempts > 0),
            ("inquire", self.inquire.0 > 0),
            ("resource_timeout", self.resource_timeout.0 > 0),
            ("checkpoint_records", self.checkpoint_records > 0),
            ("participants_max", self.limits.participants_max > 0),
            ("transactions_max", self.limits.transactions_max > 0),
            ("remembered_max", self.limits.remembered_max > 0),
            ("paxos.reserve", self.paxos.reserve > 0),
            ("heuristic.inquiries", self.heuristic.is_none_or(|h| h.inquiries > 0)),
        ];
        if let Some((field, _)) = at_least_one.iter().find(|(_, holds)| !holds) {
            return Err(ConfigError::Zero { field });
        }
        if self.limits.participants_max > PARTICIPANTS_BOUND {
            return Err(ConfigError::TooLarge { field: "participants_max", max: PARTICIPANTS_BOUND });
        }
        if self.limits.request_bytes_max > REQUEST_BYTES_BOUND {
            return Err(ConfigError::TooLarge { field: "request_bytes_max", max: REQUEST_BYTES_BOUND });
        }
        if self.limits.held_bytes_max > HELD_BYTES_BOUND {
            return Err(ConfigError::TooLarge { field: "held_bytes_max", max: HELD_BYTES_BOUND });
        }
        if self.limits.held_bytes_max < self.limits.request_bytes_max {
            return Err(ConfigError::TooSmall { field: "held_bytes_max", min: self.limits.request_bytes_max });
        }
        if self.paxos.reserve > RESERVE_BOUND {
            return Err(ConfigError::TooLarge { field: "paxos.reserve", max: RESERVE_BOUND as usize });
        }
        let acceptors = &self.paxos.acceptors;
        let mut distinct = acceptors.clone();
        distinct.sort_unstable();
        distinct.dedup();
        if !acceptors.is_empty() && (distinct.len() != acceptors.len() || acceptors.len().is_multiple_of(2)) {
            return Err(ConfigError::Acceptors { count: acceptors.len() });
        }
        Ok(())
    }

    /// Whether this machine runs with `mutant`.
    #[cfg(feature = "mutants")]
    pub fn has(&self, mutant: super::Mutant) -> bool {
        self.mutant == Some(mutant)
    }
}
