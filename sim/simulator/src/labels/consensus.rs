//! The words of Raft, Multi-Paxos and Zab for their messages, epochs, roles and durable state.

use std::fmt;

use triune_consensus::paxos::{Accept, BallotParts, Paxos, PaxosDetail, PaxosMsg};
use triune_consensus::raft::{AppendOutcome, Raft, RaftDetail, RaftMsg};
use triune_consensus::zab::{Zab, ZabDetail, ZabMsg};
use triune_consensus::{Entry, EntryKind, Epoch, Index, Position, Protocol, Role, View};

use super::Label;

/// What a consensus protocol calls the things that all three have.
pub trait Vocabulary: Protocol<Msg: Label> {
    /// The name of [`Role::Candidate`].
    const CANDIDATE: &'static str;

    /// Names a term, ballot or epoch, such as `t2`.
    fn epoch(epoch: Epoch) -> String;

    /// Describes each field of the state that a replica with this view keeps on disk besides its log.
    fn hard_state(view: &View<Self::Detail>) -> [String; 2];

    /// Describes a role, such as "leader in t2".
    fn role(role: Role, epoch: Epoch) -> String {
        let name = match role {
            Role::Follower => "follower",
            Role::PreCandidate => "pre-candidate",
            Role::Candidate => Self::CANDIDATE,
            Role::Leader => "leader",
            Role::Learner => "learner",
        };
        format!("{name} in {}", Self::epoch(epoch))
    }
}

/// Names a log entry by its index, followed by its command if that is a short word.
pub fn entry(entry: &Entry) -> String {
    const WORD_BYTES_MAX: usize = 12;
    let index = entry.position.index.0;
    let is_word = (1..=WORD_BYTES_MAX).contains(&entry.head.len()) && entry.head.iter().all(u8::is_ascii_graphic);
    match EntryKind::from_u8(entry.kind) {
        Some(EntryKind::Barrier) => format!("#{index} no-op"),
        Some(EntryKind::Config) => format!("#{index} config"),
        Some(EntryKind::Command) if is_word => format!("#{index} {}", String::from_utf8_lossy(&entry.head)),
        _ => format!("#{index}"),
    }
}

/// Names consecutive log entries. More than two are named by their first and last index.
pub fn entries(entries: &[Entry]) -> String {
    match entries {
        [] => "no entries".to_owned(),
        [only] => entry(only),
        [first, last] => format!("{}, {}", entry(first), entry(last)),
        [first, .., last] => format!("#{} to #{}", first.position.index.0, last.position.index.0),
    }
}

impl Vocabulary for Raft {
    const CANDIDATE: &'static str = "candidate";

    fn epoch(epoch: Epoch) -> String {
        format!("t{}", epoch.0)
    }

    fn hard_state(view: &View<RaftDetail>) -> [String; 2] {
        let vote = view.detail.vote.map_or_else(|| "no vote".to_owned(), |node| format!("vote for {}", node.0));
        [format!("term {}", view.epoch.0), vote]
    }
}

impl Label for RaftMsg {
    fn label(&self) -> String {
        let last = |last: &Position| match last.index.0 {
            0 => "empty log".to_owned(),
            index => format!("last #{index} of t{}", last.epoch.0),
        };
        match self {
            Self::PreVote { term, last: end } => format!("PreVote(t{}, {})", term.0, last(end)),
            Self::PreVoteReply { granted: true, .. } => "pre-vote granted".to_owned(),
            Self::PreVoteReply { granted: false, .. } => "pre-vote rejected".to_owned(),
            Self::Vote { term, last: end, .. } => format!("RequestVote(t{}, {})", term.0, last(end)),
            Self::VoteReply { term, granted: true } => format!("vote granted(t{})", term.0),
            Self::VoteReply { term, granted: false } => format!("vote rejected(t{})", term.0),
            // A leader that knows nothing of a follower's log probes it with an empty message.
            Self::Append { term, prev, matched: Index::ZERO, entries: sent, .. } if sent.is_empty() => {
                format!("AppendEntries(t{}, after #{})", term.0, prev.index.0)
            }
            Self::Append { term, commit, entries: sent, .. } if sent.is_empty() => {
                format!("AppendEntries(t{}, commit #{})", term.0, commit.0)
            }
            Self::Append { term, entries: sent, .. } => format!("AppendEntries(t{}, {})", term.0, entries(sent)),
            Self::AppendReply { outcome: AppendOutcome::Matched(index), .. } => format!("success(#{})", index.0),
            Self::AppendReply { outcome: AppendOutcome::Rejected { prev, .. }, .. } => format!("mismatch(#{})", prev.0),
            Self::Heartbeat { term, commit, .. } => format!("Heartbeat(t{}, commit #{})", term.0, commit.0),
            Self::Suffix { entries: sent, .. } => format!("Suffix({})", entries(sent)),
            Self::Offer { meta, .. } => format!("InstallSnapshot(#{})", meta.descriptor.position.index.0),
            _ => variant(self),
        }
    }

    fn is_heartbeat(&self) -> bool {
        matches!(self, Self::Heartbeat { .. } | Self::HeartbeatReply { .. } | Self::Quiesce { .. })
    }
}

impl Vocabulary for Paxos {
    const CANDIDATE: &'static str = "proposer";

    fn epoch(ballot: Epoch) -> String {
        let BallotParts { configuration, n, rank } = ballot.into();
        let name = if n == 0 { "b0".to_owned() } else { format!("b{n}.{}", rank + 1) };
        if configuration > 1 { format!("{name}/c{configuration}") } else { name }
    }

    fn hard_state(view: &View<PaxosDetail>) -> [String; 2] {
        [format!("promised {}", Self::epoch(view.epoch)), format!("accepted {}", Self::epoch(view.detail.accepted))]
    }
}

impl Label for PaxosMsg {
    fn label(&self) -> String {
        let name = |ballot: &Epoch| Paxos::epoch(*ballot);
        match self {
            Self::BeatRequest { .. } => "HBRequest".to_owned(),
            Self::BeatReply { ballot, .. } => format!("HBReply({})", name(ballot)),
            Self::Prepare { ballot, .. } => format!("Prepare({})", name(ballot)),
            Self::Promise { ballot, last, .. } if last.index.0 == 0 => format!("Promise({}, empty log)", name(ballot)),
            Self::Promise { ballot, accepted, last } => {
                format!("Promise({}, #{} in {})", name(ballot), last.index.0, name(accepted))
            }
            Self::NotAccepted { promised, .. } => format!("NotAccepted({})", name(promised)),
            Self::Pull { after, .. } => format!("Pull(after #{})", after.index.0),
            Self::Suffix { entries: sent, .. } => format!("Suffix({})", entries(sent)),
            Self::Decided { entries: sent, .. } => format!("Decided({})", entries(sent)),
            // One message stands for three of Sequence Paxos. Without entries, it synchronizes if it asks for a reply.
            Self::Accept(Accept { ballot, prev, probe: true, entries: sent, .. }) if sent.is_empty() => {
                format!("AcceptSync({}, up to #{})", name(ballot), prev.index.0)
            }
            Self::Accept(Accept { ballot, decided, entries: sent, .. }) if sent.is_empty() => {
                format!("Decide({}, #{})", name(ballot), decided.0)
            }
            Self::Accept(Accept { ballot, entries: sent, .. }) => {
                format!("Accept({}, {})", name(ballot), entries(sent))
            }
            Self::Accepted { ballot, outcome: AppendOutcome::Matched(index) } => {
                format!("Accepted({}, #{})", name(ballot), index.0)
            }
            Self::Accepted { outcome: AppendOutcome::Rejected { prev, .. }, .. } => format!("mismatch(#{})", prev.0),
            Self::Heartbeat { ballot, decided, .. } => format!("Heartbeat({}, decided #{})", name(ballot), decided.0),
            Self::Offer { meta, .. } => format!("Snapshot(#{})", meta.descriptor.position.index.0),
            _ => variant(self),
        }
    }

    fn is_heartbeat(&self) -> bool {
        matches!(
            self,
            Self::BeatRequest { .. } | Self::BeatReply { .. } | Self::Heartbeat { .. } | Self::HeartbeatReply { .. }
        )
    }
}

impl Vocabulary for Zab {
    const CANDIDATE: &'static str = "prospective leader";

    fn epoch(epoch: Epoch) -> String {
        format!("e{}", epoch.0)
    }

    fn hard_state(view: &View<ZabDetail>) -> [String; 2] {
        [format!("acceptedEpoch {}", view.epoch.0), format!("currentEpoch {}", view.detail.current.0)]
    }
}

impl Label for ZabMsg {
    fn label(&self) -> String {
        match self {
            Self::Cepoch { accepted, .. } => format!("CEPOCH(e{})", accepted.0),
            Self::NewEpoch { epoch, .. } => format!("NEWEPOCH(e{})", epoch.0),
            Self::AckEpoch { summary, .. } if summary.last.index.0 == 0 => "ACK-E(empty history)".to_owned(),
            Self::AckEpoch { summary, .. } => {
                let history = format!("#{} in e{}", summary.last.index.0, summary.current.0);
                match summary.committed.index.0 {
                    0 => format!("ACK-E({history})"),
                    commit => format!("ACK-E({history}, committed #{commit})"),
                }
            }
            Self::Outdated { accepted } => format!("Outdated(e{})", accepted.0),
            Self::Pull { after, .. } => format!("Pull(after #{})", after.index.0),
            Self::History { entries: sent, .. } => format!("History({})", entries(sent)),
            Self::Trunc { to, .. } => format!("TRUNC(after #{})", to.index.0),
            Self::Diff { entries: sent, .. } => format!("DIFF({})", entries(sent)),
            Self::NewLeader { epoch, .. } => format!("NEWLEADER(e{})", epoch.0),
            Self::AckLeader { epoch, .. } => format!("ACK-LD(e{})", epoch.0),
            Self::UpToDate { commit, .. } => format!("COMMIT-LD(#{})", commit.0),
            Self::Propose { epoch, entries: sent, .. } => format!("PROPOSE(e{}, {})", epoch.0, entries(sent)),
            Self::Inform { entries: sent, .. } => format!("INFORM({})", entries(sent)),
            Self::Ack { index, .. } => format!("ACK(#{})", index.0),
            Self::Commit { commit, .. } => format!("COMMIT(#{})", commit.0),
            Self::Ping { epoch, .. } => format!("Ping(e{})", epoch.0),
            Self::Offer { meta, .. } => format!("SNAP(#{})", meta.descriptor.position.index.0),
            _ => variant(self),
        }
    }

    fn is_heartbeat(&self) -> bool {
        matches!(self, Self::Ping { .. } | Self::Pong { .. })
    }
}

/// The name of a message's variant, without its fields.
fn variant(message: &impl fmt::Debug) -> String {
    format!("{message:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}
