//! The words of the atomic commit protocols for their messages. A message has the same name in all that send it.

use triune_transport::NodeId;
use triune_txn::commit::{Base, Outcome, Vote};
use triune_txn::two_phase::TxnStatus;
use triune_txn::{e3pc, paxos_commit, three_phase, two_phase};

use super::Label;

/// A message of an atomic commit protocol.
pub trait CommitLabel: Label {
    /// Like [`Label::label`], with the caller's names for the nodes that the message mentions.
    fn label_with_names(&self, _name: impl Fn(NodeId) -> String) -> String {
        self.label()
    }

    /// Describes the record that the sender forces to its log with this message, if the sender's
    /// [`Phase`](triune_txn::commit::Phase) does not tell.
    fn forced_record(&self) -> Option<String> {
        None
    }
}

/// Names an outcome: `commit` or `abort`.
pub const fn outcome(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Commit => "commit",
        Outcome::Abort => "abort",
    }
}

impl Label for two_phase::Msg {
    fn label(&self) -> String {
        match self {
            Self::Prepare { .. } => "PREPARE".to_owned(),
            Self::Vote { vote: Vote::Yes, .. } => "YES".to_owned(),
            Self::Vote { vote: Vote::No, .. } => "NO".to_owned(),
            Self::Vote { vote: Vote::ReadOnly, .. } => "READ-ONLY".to_owned(),
            Self::Decision { outcome: decided, .. } | Self::Answer { answer: TxnStatus::Decided(decided), .. } => {
                outcome(*decided).to_uppercase()
            }
            Self::Ack { .. } => "ACK".to_owned(),
            Self::Inquire { .. } => "INQUIRE".to_owned(),
            Self::Answer { answer: TxnStatus::Undecided, .. } => "UNDECIDED".to_owned(),
            Self::Answer { answer: TxnStatus::Unknown, .. } => "UNKNOWN".to_owned(),
            _ => format!("{self:?}"),
        }
    }
}

impl CommitLabel for two_phase::Msg {}

impl Label for Base {
    fn label(&self) -> String {
        match self {
            Self::Prepare { .. } => "PREPARE".to_owned(),
            Self::Rejected { .. } => "NO".to_owned(),
            Self::Decide { outcome: decided, .. } => outcome(*decided).to_uppercase(),
            Self::Collect { outcomes, .. } => match outcomes.as_slice() {
                [(_, decided)] => format!("COLLECT({})", outcome(*decided)),
                _ => format!("COLLECT({} outcomes)", outcomes.len()),
            },
            Self::Done { .. } => "DONE".to_owned(),
            Self::Inquire { .. } => "INQUIRE".to_owned(),
            Self::Forgotten { .. } => "FORGOTTEN".to_owned(),
        }
    }
}

impl Label for three_phase::Msg {
    fn label(&self) -> String {
        let name = |state: &three_phase::State| match state {
            three_phase::State::Wait => "prepared",
            three_phase::State::PreCommit => "pre-committed",
        };
        match self {
            Self::Base(base) => base.label(),
            Self::Voted { .. } => "YES".to_owned(),
            Self::PreCommit { .. } => "PRE-COMMIT".to_owned(),
            Self::PreCommitted { .. } => "ACK".to_owned(),
            Self::Elected { .. } => "UR-ELECTED".to_owned(),
            Self::StateReq { .. } => "STATE-REQ".to_owned(),
            Self::Report { state, .. } => format!("STATE({})", name(state)),
            Self::Recovered { state, .. } => format!("RECOVERED({})", name(state)),
        }
    }
}

impl CommitLabel for three_phase::Msg {
    fn forced_record(&self) -> Option<String> {
        matches!(self, Self::PreCommit { .. }).then(|| "pre-committed".to_owned())
    }
}

impl Label for e3pc::Msg {
    fn label(&self) -> String {
        let name = |state: &e3pc::State| match state {
            e3pc::State::Wait => "prepared",
            e3pc::State::PreCommit => "pre-committed",
            e3pc::State::PreAbort => "pre-aborted",
        };
        match self {
            Self::Base(base) => base.label(),
            Self::Voted { .. } => "YES".to_owned(),
            Self::Elect { attempt, .. } => format!("ELECT(attempt {})", attempt.0),
            Self::Report { state, .. } => format!("STATE({})", name(state)),
            Self::Outdated { last_elected, .. } => format!("OUTDATED(attempt {})", last_elected.0),
            Self::Move { attempt, state: e3pc::State::PreAbort, .. } => format!("PRE-ABORT(attempt {})", attempt.0),
            Self::Move { attempt, .. } => format!("PRE-COMMIT(attempt {})", attempt.0),
            Self::Moved { .. } => "ACK".to_owned(),
        }
    }
}

impl CommitLabel for e3pc::Msg {
    fn forced_record(&self) -> Option<String> {
        match self {
            Self::Elect { attempt, .. } | Self::Report { attempt, .. } => Some(format!("joined attempt {}", attempt.0)),
            Self::Move { state: e3pc::State::PreAbort, .. } => Some("pre-aborted".to_owned()),
            Self::Move { .. } => Some("pre-committed".to_owned()),
            _ => None,
        }
    }
}

impl Label for paxos_commit::Msg {
    fn label(&self) -> String {
        self.label_with_names(|node| format!("{node:?}"))
    }
}

impl CommitLabel for paxos_commit::Msg {
    fn label_with_names(&self, name: impl Fn(NodeId) -> String) -> String {
        match self {
            Self::Base(base) => base.label(),
            Self::Prepared { .. } => "2a(b0, prepared)".to_owned(),
            Self::Accepted { .. } => "2b(b0)".to_owned(),
            Self::Resolve { .. } => "RESOLVE".to_owned(),
            Self::Resolved { outcome: decided, .. } => outcome(*decided).to_uppercase(),
            Self::Phase1a { ballot, .. } => format!("1a(b{})", ballot.round),
            Self::Phase1b { ballot, accepted: Some((_, accepted)), .. } => {
                format!("1b(b{}, {})", ballot.round, outcome(*accepted))
            }
            Self::Phase1b { ballot, prepared, .. } if prepared.is_empty() => format!("1b(b{}, no votes)", ballot.round),
            Self::Phase1b { ballot, prepared, .. } => {
                let names = Vec::from_iter(prepared.iter().copied().map(name));
                format!("1b(b{}, prepared: {})", ballot.round, names.join(" and "))
            }
            Self::Phase2a { ballot, outcome: value, .. } => format!("2a(b{}, {})", ballot.round, outcome(*value)),
            Self::Phase2b { ballot, .. } => format!("2b(b{})", ballot.round),
            Self::Preempted { promised, .. } => format!("PREEMPTED(b{})", promised.round),
        }
    }

    fn forced_record(&self) -> Option<String> {
        match self {
            Self::Accepted { .. } => Some("accepted b0".to_owned()),
            Self::Phase1b { ballot, .. } => Some(format!("promised b{}", ballot.round)),
            Self::Phase2b { ballot, .. } => Some(format!("accepted b{}", ballot.round)),
            _ => None,
        }
    }
}
