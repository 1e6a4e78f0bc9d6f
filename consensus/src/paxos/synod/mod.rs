//! Single-decree Paxos, the Synod (Lamport, *The Part-Time Parliament* 2; *Paxos Made Simple* 2): some processes agree
//! on one value, once.
//!
//! | role | file | paper |
//! |--|--|--|
//! | proposer | `proposer` | phases 1a and 2a: requests promises, proposes what it must |
//! | acceptor | `acceptor` | phases 1b and 2b: promises and accepts, durably before it responds |
//! | learner | `learner` | finds out what a majority accepted |
//!
//! ```text
//!   proposer           acceptors (all)            learners (all)
//!   Phase1a(b) ──────► promise b ─┐
//!                ◄─────────────── Phase1b(b, accepted before)
//!   a majority: the value of the highest accepted ballot, or, if there is none, one's own
//!   Phase2a(b, v) ───► accept ────┐
//!                                 Phase2b(b, v) ──► a majority in one ballot: v is chosen
//! ```
//! [`Synod`] is a pure state machine with all three roles. It takes messages and write completions, and returns writes
//! and messages. Multi-Paxos ([`super::Paxos`]) replaces the single value with a log and runs phase 1 once for all
//! future entries.
//!
//! 1. (P1) An acceptor accepts a ballot if and only if it promised none above it.
//! 2. (P2c) A proposer proposes in ballot b the value of the highest ballot below b that any member of a majority
//!    accepted.
//! 3. Promises, votes and new ballots are durable before any message refers to them (`after`).
//!
//! It does not elect a proposer or retry. Two proposers can outbid each other indefinitely (2.4), so the application
//! retries after a delay, preferably on one process.
//!
//! ```
//! use std::collections::VecDeque;
//! use triune_consensus::paxos::synod::{Synod, SynodEffect, SynodInput};
//! use triune_transport::NodeId;
//!
//! let ids = [1, 2, 3].map(NodeId);
//! let mut processes = ids.map(|id| Synod::new(id, ids));
//! let mut inputs = VecDeque::from([(ids[0], SynodInput::Propose("red")), (ids[2], SynodInput::Propose("blue"))]);
//! let mut chosen = Vec::new();
//! while let Some((at, input)) = inputs.pop_front() {
//!     for effect in processes[at.0 as usize - 1].step(input) {
//!         match effect {
//!             // Writes complete instantly, before any message that waits for them is delivered.
//!             SynodEffect::Persist { seq, .. } => inputs.push_front((at, SynodInput::Persisted(seq))),
//!             SynodEffect::Send { to, msg, .. } => inputs.push_back((to, SynodInput::Message { from: at, msg })),
//!             SynodEffect::Chosen(value) => chosen.push(value),
//!         }
//!     }
//! }
//! assert_eq!(chosen.len(), 3, "every process learns a value");
//! assert!(chosen.iter().all(|value| *value == chosen[0]), "all learn the same value");
//! ```

mod acceptor;
mod learner;
mod proposer;

use std::collections::BTreeSet;

use triune_storage::IoSeq;
use triune_transport::NodeId;

use self::acceptor::Acceptor;
use self::learner::Learner;
use self::proposer::Proposer;

/// A unique ballot, ordered by number and then by proposer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ballot {
    /// The ballot number, from 1. Zero is below every proposer's ballot.
    pub n: u64,
    /// Breaks ties between equal numbers.
    pub proposer: NodeId,
}

/// A vote: a ballot, and the value accepted in it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Vote<V> {
    /// The ballot of the vote.
    pub ballot: Ballot,
    /// The accepted value.
    pub value: V,
}

/// The state that must survive a restart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Durable<V> {
    /// The highest ballot that this process has used as a proposer (*Paxos Made Simple* 2.5).
    pub drawn: Ballot,
    /// The highest promised ballot.
    pub promised: Ballot,
    /// The vote in the highest accepted ballot.
    pub accepted: Option<Vote<V>>,
}

impl<V> Default for Durable<V> {
    fn default() -> Self {
        Self { drawn: Ballot::default(), promised: Ballot::default(), accepted: None }
    }
}

/// A message between processes. A process also sends them to itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum SynodMsg<V> {
    /// Requests a promise (`prepare`, `NextBallot`).
    Phase1a { ballot: Ballot },
    /// A promise, with the previous vote (`promise`, `LastVote`).
    Phase1b {
        ballot: Ballot,
        /// The vote in the highest ballot below it, if any.
        accepted: Option<Vote<V>>,
    },
    /// Accept this value (`accept`, `BeginBallot`).
    Phase2a(Vote<V>),
    /// Reports a vote to all learners (`accepted`, `Voted`).
    Phase2b(Vote<V>),
}

/// An event that the application passes to a process.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum SynodInput<V> {
    /// Try to have this value chosen, in a ballot above all seen. Another may be chosen instead.
    Propose(V),
    /// A message, which may be late or duplicated.
    Message { from: NodeId, msg: SynodMsg<V> },
    /// Every write ≤ this is durable.
    Persisted(IoSeq),
}

/// An action that the application must execute.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum SynodEffect<V> {
    /// Durably replace the stored state, then send [`SynodInput::Persisted`].
    Persist {
        /// Numbered without gap.
        seq: IoSeq,
        /// The complete durable state.
        state: Durable<V>,
    },
    /// Send a message, possibly to this process, once the write `after` is durable.
    Send {
        to: NodeId,
        msg: SynodMsg<V>,
        /// Zero: wait for nothing.
        after: IoSeq,
    },
    /// This value is chosen. Reported once.
    Chosen(V),
}

/// One process: proposer, acceptor and learner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Synod<V> {
    me: NodeId,
    members: BTreeSet<NodeId>,
    /// The highest ballot of this proposer. Invariant: durable before it is used.
    drawn: Ballot,
    acceptor: Acceptor<V>,
    proposer: Option<Proposer<V>>,
    learner: Learner<V>,
    /// The newest write that was requested.
    written: IoSeq,
}

impl<V: Clone + Ord> Synod<V> {
    /// Creates a process without earlier state. It must be one of `members`.
    pub fn new(me: NodeId, members: impl IntoIterator<Item = NodeId>) -> Self {
        Self::recover(me, members, Durable::default())
    }

    /// Restarts a process from its durable state.
    ///
    /// # Panics
    /// If `me` is not one of `members`.
    pub fn recover(me: NodeId, members: impl IntoIterator<Item = NodeId>, disk: Durable<V>) -> Self {
        let members: BTreeSet<_> = members.into_iter().collect();
        assert!(members.contains(&me), "a process is one of the members");
        Self {
            me,
            members,
            drawn: disk.drawn,
            acceptor: Acceptor::new(disk.promised, disk.accepted),
            proposer: None,
            learner: Learner::default(),
            written: IoSeq::NONE,
        }
    }

    /// Handles one input and returns its effects in order.
    pub fn step(&mut self, input: SynodInput<V>) -> Vec<SynodEffect<V>> {
        let mut out = Vec::new();
        match input {
            SynodInput::Propose(value) => self.propose(value, &mut out),
            SynodInput::Message { from, msg } if self.members.contains(&from) => self.on_message(from, msg, &mut out),
            SynodInput::Message { .. } => {}
            // The application delays the effects that wait for a write.
            SynodInput::Persisted(seq) => assert!(seq <= self.written, "completion of a write that was not requested"),
        }
        out
    }

    /// The chosen value, once learned.
    pub fn chosen(&self) -> Option<&V> {
        self.learner.chosen()
    }

    fn propose(&mut self, value: V, out: &mut Vec<SynodEffect<V>>) {
        let above = self.drawn.max(self.acceptor.promised());
        self.drawn = Ballot { n: above.n + 1, proposer: self.me };
        self.proposer = Some(Proposer::new(self.drawn, value));
        let after = self.persist(out);
        self.send_all(&SynodMsg::Phase1a { ballot: self.drawn }, after, out);
    }

    fn on_message(&mut self, from: NodeId, msg: SynodMsg<V>, out: &mut Vec<SynodEffect<V>>) {
        match msg {
            SynodMsg::Phase1a { ballot } => {
                if let Some(changed) = self.acceptor.promise(ballot) {
                    let after = self.persist_if(changed, out);
                    let accepted = self.acceptor.accepted().cloned();
                    out.push(SynodEffect::Send { to: from, msg: SynodMsg::Phase1b { ballot, accepted }, after });
                }
            }
            SynodMsg::Phase1b { ballot, accepted } => {
                let quorum = self.quorum();
                let proposer = self.proposer.as_mut().filter(|proposer| proposer.ballot() == ballot);
                if let Some(vote) = proposer.and_then(|proposer| proposer.on_promise(from, accepted, quorum)) {
                    // The ballot was durable before any acceptor promised it.
                    self.send_all(&SynodMsg::Phase2a(vote), IoSeq::NONE, out);
                }
            }
            SynodMsg::Phase2a(vote) => {
                if let Some(changed) = self.acceptor.accept(&vote) {
                    let after = self.persist_if(changed, out);
                    self.send_all(&SynodMsg::Phase2b(vote), after, out);
                }
            }
            SynodMsg::Phase2b(vote) => {
                if let Some(value) = self.learner.on_vote(from, vote, self.quorum()) {
                    out.push(SynodEffect::Chosen(value));
                }
            }
        }
    }

    /// The size of a majority.
    fn quorum(&self) -> usize {
        self.members.len() / 2 + 1
    }

    fn send_all(&self, msg: &SynodMsg<V>, after: IoSeq, out: &mut Vec<SynodEffect<V>>) {
        for &to in &self.members {
            out.push(SynodEffect::Send { to, msg: msg.clone(), after });
        }
    }

    /// Writes the state if it changed. Returns the write that the next message must wait for.
    fn persist_if(&mut self, changed: bool, out: &mut Vec<SynodEffect<V>>) -> IoSeq {
        if changed { self.persist(out) } else { self.written }
    }

    fn persist(&mut self, out: &mut Vec<SynodEffect<V>>) -> IoSeq {
        self.written = self.written.next();
        let promised = self.acceptor.promised();
        let accepted = self.acceptor.accepted().cloned();
        out.push(SynodEffect::Persist { seq: self.written, state: Durable { drawn: self.drawn, promised, accepted } });
        self.written
    }
}
