//! Paxos Commit, classic and faster (Gray, Lamport: Consensus on Transaction Commit, 2006). One consensus instance per
//! participant decides whether it has prepared. Any F of the 2F+1 acceptors may fail, and no single failure blocks.
//!
//! ```text
//!  coordinator      participants (N)         acceptors (F+1 of 2F+1)          leader, only when something is stuck
//!      ├── Prepare ─────▶│ resource: yes            │                                  │
//!      │                 │ force prepared           │                                  │
//!      │                 ├── Prepared (2a) ────────▶│ of all N: force                  │
//!      │◀──────────────────────── Accepted (2b) ────┤                                  │
//!      ├── Decide ──────▶│ resource: commit         │◀─── Phase1a, Phase2a ────────────┤◀── Resolve, from
//!      │                                            ├──── Phase1b, Phase2b ───────────▶│    any site in doubt
//! ```
//!
//! **Cost of a failure-free commit** until the last participant releases its locks, with each role in a separate
//! process:
//!
//! | | messages | forced writes | message delays to the decision, to the last release | forced writes on the critical path |
//! |--|--|--|--|--|
//! | classic | N `Prepare` + N(F+1) `Prepared` + (F+1) `Accepted` + N `Decide` = **N(F+3)+F+1** | N + F+1 | 3, 4 | 2 |
//! | faster | N `Prepare` + N(F+1) `Prepared` + (N+1)(F+1) `Accepted` = **N(2F+3)+F+1** | N + F+1 | 3, 3 | 2 |
//!
//! The extra F+1 messages of the faster variant go to the coordinator, so that it can notify the client.
//! Acknowledgements follow in batches ([`Base::Collect`]); reserved ids cost one forced write in
//! [`PaxosOptions::reserve`] transactions. Gray and Lamport's counts differ, because they let some roles share a node;
//! here all are separate.
//!
//! **Survives**: any F acceptors, any coordinator, any leader while another is running; loss, delay, duplication,
//! reordering, partition. **Blocks**: without F+1 connected acceptors, or without any leader. **Never**: a mixed
//! outcome.
//!
//! Deviations from the paper: the roles of its transaction manager are two machines, a coordinator that only collects
//! ballot 0 and a leader for ballots above; a rejection goes straight to the coordinator (it is final, see
//! `participant`); above ballot 0 all instances are decided as one; participants are known from the start, so there is
//! no registrar.
//!
//! Timing and order of retries never decide an outcome; safety needs none of the timeouts.

mod acceptor;
mod coordinator;
mod leader;
mod message;
mod participant;

use std::sync::Arc;

use triune_transport::Nanos;

pub use acceptor::Acceptor;
pub use coordinator::Coordinator;
pub use leader::Leader;
pub use message::{Ballot, Msg};
pub use participant::Participant;

use crate::commit::{
    Address, Config, ConfigError, Digest, Effect, Effects, Event, Input, IoSeq, Protocol, RecoverError, Recovered,
    ResolveError, Role, TxnId, View,
};
#[cfg(doc)]
use crate::commit::{Base, PaxosOptions};

/// The machine of one role of Paxos Commit.
#[derive(Clone, Debug)]
pub enum PaxosCommit {
    /// Starts transactions and announces outcomes.
    Coordinator(Coordinator),
    /// Owns a resource.
    Participant(Participant),
    /// Remembers votes.
    Acceptor(Acceptor),
    /// Resolves stalled transactions.
    Leader(Leader),
}

impl Protocol for PaxosCommit {
    type Msg = Msg;

    const NAME: &'static str = "paxos-commit";
    const TAG: u8 = 4;
    const ROLES: &'static [Role] = &[Role::Coordinator, Role::Participant, Role::Acceptor, Role::Leader];

    fn recover(
        role: Role,
        config: Arc<Config>,
        now: Nanos,
        from: Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        if config.paxos.acceptors.is_empty() {
            return Err(ConfigError::Acceptors { count: 0 }.into());
        }
        if config.paxos.leaders.is_empty() {
            return Err(ConfigError::Zero { field: "paxos.leaders" }.into());
        }
        Ok(match role {
            Role::Coordinator => Self::Coordinator(Coordinator::recover(config, now, &from, out)?),
            Role::Participant => Self::Participant(Participant::recover(config, now, &from, out)?),
            Role::Acceptor => Self::Acceptor(Acceptor::recover(config, now, &from)?),
            Role::Leader => Self::Leader(Leader::recover(config, &from)?),
            Role::Recovery => return Err(RecoverError::Role { role }),
        })
    }

    fn role(&self) -> Role {
        match self {
            Self::Coordinator(_) => Role::Coordinator,
            Self::Participant(_) => Role::Participant,
            Self::Acceptor(_) => Role::Acceptor,
            Self::Leader(_) => Role::Leader,
        }
    }

    fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        match self {
            Self::Coordinator(machine) => machine.step(now, input, out),
            Self::Participant(machine) => machine.step(now, input, out),
            Self::Acceptor(machine) => machine.step(now, input, out),
            Self::Leader(machine) => machine.step(now, input, out),
        }
    }

    fn next_deadline(&self) -> Option<Nanos> {
        match self {
            Self::Coordinator(machine) => machine.next_deadline(),
            Self::Participant(machine) => machine.next_deadline(),
            Self::Acceptor(machine) => machine.next_deadline(),
            Self::Leader(machine) => machine.next_deadline(),
        }
    }

    fn view(&self) -> View {
        match self {
            Self::Coordinator(machine) => machine.view(),
            Self::Participant(machine) => machine.view(),
            Self::Acceptor(machine) => machine.view(),
            Self::Leader(machine) => machine.view(),
        }
    }

    fn digest(&self, to: &mut Digest<'_>) {
        to.u64(self.role() as u64);
        match self {
            Self::Coordinator(machine) => machine.digest(to),
            Self::Participant(machine) => machine.digest(to),
            Self::Acceptor(machine) => machine.digest(to),
            Self::Leader(machine) => machine.digest(to),
        }
    }

    fn check_invariants(&self) {
        match self {
            Self::Coordinator(machine) => machine.check_invariants(),
            Self::Participant(machine) => machine.check_invariants(),
            Self::Acceptor(machine) => machine.check_invariants(),
            Self::Leader(machine) => machine.check_invariants(),
        }
    }
}

/// This role never blocks, so it accepts no manual decisions.
fn nothing_to_resolve(txn: TxnId, out: &mut Effects<Msg>) {
    out.push(Effect::Resolved { txn, result: Err(ResolveError::NotHere), after: IoSeq::NONE });
}

fn misbehaved(from: Address, msg: &Msg, out: &mut Effects<Msg>) {
    if let Some(txn) = msg.txn() {
        out.event(Event::Misbehaved { from, txn, what: "sent a message that is invalid for its role" });
    }
}
