//! Timeouts, limits and options of every protocol, in one place.

use triune_transport::{Nanos, NodeId};

use super::{Branch, CommitError, ConfigError, Outcome};

/// The settings of a state machine. [`Config::validate`] checks them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The local node.
    pub node: NodeId,
    /// Limits on request size, concurrency and memory.
    pub limits: Limits,
    /// The retransmission timeout. Default 200 ms, which allows for many round trips and forced writes.
    pub resend: Nanos,
    /// How many times a vote is requested before its absence counts as a no. Default 10, so 2 s with `resend`.
    pub vote_attempts: u32,
    /// How long a participant waits for a decision before it inquires, and the interval between inquiries. Also the
    /// delay before a coordinator resends unacknowledged decisions. Default 500 ms.
    pub inquire: Nanos,
    /// The timeout for resource calls. A late prepare counts as a no vote, and a late commit or abort is retried.
    /// Default 5 s.
    pub resource_timeout: Nanos,
    /// Log records before a checkpoint is written. Default 4,096.
    pub checkpoint_records: usize,
    /// Lets an in-doubt participant of two-phase commit decide unilaterally. Default `None`: never. An operator can
    /// resolve a participant of any protocol manually.
    pub heuristic: Option<Heuristic>,
    /// Two-phase commit's variants and optimizations.
    pub two_phase: TwoPhaseOptions,
    /// Paxos Commit's sites.
    pub paxos: PaxosOptions,
    /// An injected bug, for tests only.
    #[cfg(feature = "mutants")]
    pub mutant: Option<super::Mutant>,
}

/// Limits on request size, concurrency and memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Participants in one transaction; at most 1,024. Default 64.
    pub participants_max: usize,
    /// Bytes of work in one transaction, all participants together. Default 4 MiB.
    pub request_bytes_max: usize,
    /// Maximum concurrent transactions at one machine. Default 10,000. In Paxos Commit, acceptors need at least the
    /// coordinators' value; they keep twice this many, plus `remembered_max`, per coordinator.
    pub transactions_max: usize,
    /// Outcomes a coordinator keeps for clients that retry; its low-water mark follows. Default 65,536.
    pub remembered_max: usize,
    /// Maximum redo bytes that a participant keeps for in-doubt branches and unflushed outcomes. It requests a flush
    /// after each quarter of the limit and votes no above it. At least `request_bytes_max`; at most 96 MiB, so that a
    /// checkpoint fits in one log batch. Default 64 MiB.
    pub redo_bytes_max: usize,
}

/// A participant's unilateral decision after a long wait. A conflict with the coordinator's decision is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heuristic {
    /// Decide after this many unanswered inquiries, sent `Config::inquire` apart.
    pub inquiries: u32,
    /// The outcome to apply.
    pub outcome: Outcome,
}

/// The outcome that a coordinator reports for a transaction it has no record of (Mohan, Lindsay, Obermarck 1986).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum Presumption {
    /// Commits and aborts are both logged and acknowledged, which suits an audit.
    Nothing = 0,
    /// An unknown transaction was aborted. Aborts cost no forced write and no acknowledgement.
    #[default]
    Abort = 1,
    /// An unknown transaction was committed. Commits cost no acknowledgement, but the start costs a forced record.
    Commit = 2,
}

/// Variants and optimizations of two-phase commit. Each is the coordinator's choice, and is sent with the transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TwoPhaseOptions {
    /// What is presumed. Default [`Presumption::Abort`].
    pub presumption: Presumption,
    /// Whether participants without changes may drop out at the vote. Default true.
    pub read_only: bool,
    /// Whether a transaction with a single participant uses one-phase commit. Default true.
    pub one_phase: bool,
    /// Whether the last participant decides for all once the others have prepared. Default false: it makes the
    /// coordinator wait for that participant's recovery.
    pub last_agent: bool,
    /// Whether in-doubt participants also query each other (cooperative termination). Default true.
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
    /// Whether acceptors notify the participants directly (section 5: faster Paxos Commit).
    pub faster: bool,
    /// How many ids a coordinator reserves with one forced write, so that starting a transaction needs none. After a
    /// crash it has a leader decide each reserved id that it has no record of. At most 65,536. Default 64.
    pub reserve: u64,
}

impl Default for PaxosOptions {
    fn default() -> Self {
        Self { acceptors: Vec::new(), leaders: Vec::new(), faster: false, reserve: 64 }
    }
}

/// Bound of [`Limits::participants_max`]: lists are searched linearly.
const PARTICIPANTS_BOUND: usize = 1_024;
/// Bound of [`Limits::request_bytes_max`]: well below a transport's frame.
const REQUEST_BYTES_BOUND: usize = 64 << 20;

/// Bound of [`Limits::redo_bytes_max`]: a checkpoint, or the yes votes of one sync, must fit one batch of the log.
const REDO_BYTES_BOUND: usize = 96 << 20;

/// Bound of [`PaxosOptions::reserve`]: it limits the ids to resolve after a crash.
pub(super) const RESERVE_BOUND: u64 = 65_536;

impl Default for Limits {
    fn default() -> Self {
        Self {
            participants_max: 64,
            request_bytes_max: 4 << 20,
            transactions_max: 10_000,
            remembered_max: 65_536,
            redo_bytes_max: 64 << 20,
        }
    }
}

impl Limits {
    /// Checks a request against the limits.
    ///
    /// # Errors
    /// The limit that it violates.
    pub(crate) fn check(&self, branches: &[Branch]) -> Result<(), CommitError> {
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
    /// The first invalid setting.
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
        if let Some((field, _)) = at_least_one.iter().find(|(_, is_valid)| !is_valid) {
            return Err(ConfigError::Zero { field });
        }

        if self.limits.participants_max > PARTICIPANTS_BOUND {
            return Err(ConfigError::TooLarge { field: "participants_max", max: PARTICIPANTS_BOUND });
        }
        if self.limits.request_bytes_max > REQUEST_BYTES_BOUND {
            return Err(ConfigError::TooLarge { field: "request_bytes_max", max: REQUEST_BYTES_BOUND });
        }
        if self.limits.redo_bytes_max > REDO_BYTES_BOUND {
            return Err(ConfigError::TooLarge { field: "redo_bytes_max", max: REDO_BYTES_BOUND });
        }
        if self.limits.redo_bytes_max < self.limits.request_bytes_max {
            return Err(ConfigError::TooSmall { field: "redo_bytes_max", min: self.limits.request_bytes_max });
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
    pub(crate) fn has(&self, mutant: super::Mutant) -> bool {
        self.mutant == Some(mutant)
    }
}
