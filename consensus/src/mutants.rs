//! Known bugs that can be enabled at run time. The simulator must find each within its seed budget. Production builds
//! exclude them.
//!
//! The first part of `consensus/docs/injected-bugs.md` is generated from the table below.

/// Generates the enum and the bug descriptions from one table.
macro_rules! known_bugs {
    ($($mutant:ident { protocol: $protocol:literal, source: $source:literal, seeds: $seeds:literal, description: $description:literal })*) => {
        /// A bug that tests can inject.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Mutant {
            $(#[doc = $description] $mutant,)*
        }

        impl Mutant {
            /// Every mutant.
            pub const ALL: &'static [Self] = &[$(Self::$mutant),*];

            /// Returns the bug's description and seed budget.
            pub const fn spec(self) -> MutantSpec {
                match self {
                    $(Self::$mutant => MutantSpec { protocol: $protocol, source: $source, seeds_max: $seeds, description: $description },)*
                }
            }
        }
    };
}

/// The description of a known bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MutantSpec {
    /// The protocol that can have it, by [`crate::Protocol::NAME`].
    pub protocol: &'static str,
    /// The issue or paper that reported it.
    pub source: &'static str,
    /// The simulator must find it within this many seeds.
    pub seeds_max: u64,
    /// What goes wrong.
    pub description: &'static str,
}

impl Mutant {
    /// The mutant's name on the command line: `vote-before-durable`.
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }
}

known_bugs! {
    VoteBeforeDurable {
        protocol: "raft", source: "hashicorp/raft#661, sofa-jraft#1241", seeds: 3_000,
        description: "A vote is sent before it is durable: after a crash the voter votes again in the same term."
    }
    CommitOlderTerm {
        protocol: "raft", source: "thesis 3.6.2, figure 8", seeds: 3_000,
        description: "Entries of an older term are committed by counting, and overwritten by the next leader."
    }
    ApplyBeforeDurable {
        protocol: "raft", source: "etcd#14370, d-engine#329", seeds: 3_000,
        description: "A member applies an entry before its own write is durable, and a crash loses state that clients have seen."
    }
    ReadIdReused {
        protocol: "raft", source: "etcd#20418", seeds: 3_000,
        description: "A read-index round reuses the id of an earlier one: a late response lets a stale read through."
    }
    ConfigAtApply {
        protocol: "raft", source: "hydro#3192, etcd#12359", seeds: 3_000,
        description: "A configuration takes effect when it is applied instead of when it is appended, which allows disjoint majorities."
    }
    NoLogMatch {
        protocol: "raft", source: "figure 2", seeds: 3_000,
        description: "A follower does not check that its previous entry is the leader's."
    }
    HigherTermIsGrant {
        protocol: "raft", source: "openraft#1220", seeds: 3_000,
        description: "A higher term seen counts as a vote granted: a stale candidate wins."
    }
    StaleCompletion {
        protocol: "raft", source: "openraft#1960, raft-rs#417", seeds: 3_000,
        description: "A late completion of an overwritten suffix confirms the new one."
    }
    QuiescentFollowerNeverWakes {
        protocol: "raft", source: "here", seeds: 3_000,
        description: "Quiescent followers do not wake when their leader's node goes silent, so a dead leader is never replaced."
    }
    QuiescentLeaderIgnoresPeers {
        protocol: "raft", source: "here", seeds: 3_000,
        description: "A quiescent leader wakes only for proposals and reads, and ignores a peer that restarted or missed the quiesce message."
    }
    LeaderPulls {
        protocol: "raft", source: "here", seeds: 3_000,
        description: "A leader accepts entries that a voter sent to it as a candidate, and truncates its own log."
    }
    HoleVotes {
        protocol: "raft", source: "protocol-aware recovery, FAST 2018", seeds: 3_000,
        description: "A replica with a corrupt log votes based on the intact part, so acknowledged entries are lost."
    }
    CommitSizeElects {
        protocol: "raft", source: "Flexible Paxos, 2016, 3", seeds: 3_000,
        description: "A candidate wins with a commit quorum although an election quorum is larger, so quorums do not intersect."
    }
    HeadsCounted {
        protocol: "raft", source: "Gifford 1979", seeds: 3_000,
        description: "A commit counts voters and ignores weights, quorum sizes and zones."
    }
    HintEndsLease {
        protocol: "raft", source: "LeaseGuard, 2025", seeds: 100,
        description: "A crash hint also ends a follower's promise, so a false one elects a leader while the old one still reads under its lease."
    }
    LeaseOutlastsPromise {
        protocol: "raft", source: "thesis 6.4.1", seeds: 100,
        description: "A leader counts its lease from the election timeout, although its followers have promised less."
    }
    ReadIgnoresEpoch {
        protocol: "raft", source: "raft-rs#427", seeds: 3_000,
        description: "A follower asks its previous leader for a read index, which counts the request as support without comparing terms."
    }
    ZabAckBeforeHistory {
        protocol: "zab", source: "ZOOKEEPER-4646, 4785", seeds: 300,
        description: "ACK-LD is sent before the history is durable, so a crash loses a history that a quorum acknowledged."
    }
    ZabEpochBeforeHistory {
        protocol: "zab", source: "ZOOKEEPER-4643, 3911", seeds: 300,
        description: "The current epoch is durable before the history: after a crash an old history claims to be the newest."
    }
    ZabEpochReused {
        protocol: "zab", source: "DSN 2011, step l.1.1", seeds: 300,
        description: "A prospective leader does not persist its own promise, and reuses the epoch after a restart."
    }
    ZabPromiseTwice {
        protocol: "zab", source: "DSN 2011, step f.1.2", seeds: 300,
        description: "An epoch promised to one leader counts for another: two leaders in one epoch."
    }
    ZabOwnHistory {
        protocol: "zab", source: "DSN 2011, step l.1.2", seeds: 300,
        description: "A prospective leader keeps its own history though a follower has a better one."
    }
    ZabNoLeaderQuorum {
        protocol: "zab", source: "DSN 2011, step l.2.2", seeds: 300,
        description: "A leader counts a follower's promise as an acknowledgement of the history."
    }
    ZabTruncCommitted {
        protocol: "zab", source: "ZOOKEEPER-2776, 1154", seeds: 300,
        description: "TRUNC goes back beyond the common prefix and removes committed entries."
    }
    ZabProposalsOvertake {
        protocol: "zab", source: "technical report, section 4; issue 1 of ZooKeeper's TLA+ specification", seeds: 300,
        description: "Proposals made while a follower synchronises are not queued after its DIFF."
    }
    ZabHoleInDiff {
        protocol: "zab", source: "ZOOKEEPER-4925", seeds: 300,
        description: "The DIFF leaves out a transaction."
    }
    ZabCommitOvertakes {
        protocol: "zab", source: "DSN 2011, step f.3.3", seeds: 300,
        description: "COMMIT uses a different channel from PROPOSE and overtakes it."
    }
    ZabReconfigByNew {
        protocol: "zab", source: "ATC 2012, section 4", seeds: 300,
        description: "A change of the configuration is committed by a quorum of the new one alone."
    }
    ZabCounterRolls {
        protocol: "zab", source: "ZOOKEEPER-1277", seeds: 300,
        description: "The counter of a zxid overflows."
    }
    ZabHoleCounts {
        protocol: "zab", source: "protocol-aware recovery, FAST 2018", seeds: 3_000,
        description: "A corrupt history counts in discovery, so acknowledged entries are missing from the next epoch."
    }
    ZabHintEndsLease {
        protocol: "zab", source: "LeaseGuard, 2025", seeds: 100,
        description: "A crash hint also ends a follower's promise, so a false one elects a leader while the old one still reads under its lease."
    }
    PromiseBeforeDurable {
        protocol: "paxos", source: "Lamport, The Part-Time Parliament 2.1", seeds: 3_000,
        description: "A promise is sent before it is durable: after a crash the acceptor accepts a lower ballot."
    }
    AcceptBelowPromised {
        protocol: "paxos", source: "Paxos Made Simple 2.2, P1a", seeds: 3_000,
        description: "An acceptor accepts a lower ballot than it promised, so a deposed leader can still decide."
    }
    LongestLogAdopted {
        protocol: "paxos", source: "Paxos Made Simple 2.2, P2c", seeds: 3_000,
        description: "A new leader adopts the longest log in its quorum instead of the one with the highest ballot, and loses chosen entries."
    }
    AcceptedBeforeSynced {
        protocol: "paxos", source: "Omni-Paxos 4, AcceptSync", seeds: 3_000,
        description: "An acceptor accepts a ballot before it has the whole adopted log, so the next leader prefers its shorter log."
    }
    DecideBeforeSynced {
        protocol: "paxos", source: "Omni-Paxos 4, AcceptSync", seeds: 3_000,
        description: "Adopted entries are decided before the whole adopted log is accepted again: figure 8 of Raft, in Paxos."
    }
    ProposeBehindStopSign {
        protocol: "paxos", source: "Omni-Paxos 6", seeds: 3_000,
        description: "The leader proposes after an undecided stop-sign, so the old configuration decides entries of the new one."
    }
    BallotReused {
        protocol: "paxos", source: "Paxos Made Simple 2.5", seeds: 3_000,
        description: "A ballot is used before it is durable, and reused with another value after a restart."
    }
    StaleAccepted {
        protocol: "paxos", source: "Paxos Made Simple 2.2", seeds: 3_000,
        description: "A response to an older ballot of the same leader counts for the newer."
    }
    StopSignAtAppend {
        protocol: "paxos", source: "Omni-Paxos 6", seeds: 3_000,
        description: "A configuration takes effect when its stop-sign is appended, before the old configuration has decided it."
    }
    GroundNotAccepted {
        protocol: "paxos", source: "here", seeds: 3_000,
        description: "Deciding a stop-sign does not raise the accepted ballot: if old and new quorums are disjoint, an older log is adopted."
    }
    PaxosApplyBeforeDurable {
        protocol: "paxos", source: "etcd#14370", seeds: 3_000,
        description: "A member applies an entry before its own accept is durable, and a crash loses state that clients have seen."
    }
    PaxosReadIdReused {
        protocol: "paxos", source: "etcd#20418", seeds: 3_000,
        description: "A read round reuses the id of an earlier one: a late response lets a stale read through."
    }
    PaxosStaleCompletion {
        protocol: "paxos", source: "openraft#1960", seeds: 3_000,
        description: "A late write completion for a truncated suffix confirms the entries that replaced it."
    }
    PaxosNoLogMatch {
        protocol: "paxos", source: "Omni-Paxos 4, PrepareReq", seeds: 3_000,
        description: "An acceptor does not check that the entry before matches: a lost frame leaves another leader's entries below."
    }
    PaxosHolePromises {
        protocol: "paxos", source: "protocol-aware recovery, FAST 2018", seeds: 3_000,
        description: "An acceptor with a corrupt log promises based on the intact part, so a new leader misses chosen entries."
    }
    PaxosHintEndsLease {
        protocol: "paxos", source: "LeaseGuard, 2025", seeds: 100,
        description: "A crash hint also ends a follower's promise, so a false one elects a leader while the old one still reads under its lease."
    }
}
