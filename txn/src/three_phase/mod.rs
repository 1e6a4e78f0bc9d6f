//! Three-phase commit (Skeen: Nonblocking Commit Protocols, 1981; Bernstein, Hadzilacos, Goodman: Concurrency Control
//! and Recovery in Database Systems, 1987, 7.5) with its termination protocol in a file of its own.
//!
//! **Use it only for study, or if sites fail by stopping, messages are not lost, delays are bounded and partitions
//! cannot occur.** If a live site times out, outcomes can be mixed: two pre-committed participants commit while a
//! third, partitioned from them, aborts (`tests/claims/paper_three_phase.rs`). Otherwise use E3PC, which costs one more
//! forced write.
//!
//! ```text
//!  coordinator                participants (N)                    backup coordinator: a participant, when it is dead
//!      │ force begun                 │                                              │
//!      ├── Prepare ─────────────────▶│ resource: yes; force prepared (w)            │
//!      │◀─────────────────── Voted ──┤                                              │
//!      ├── PreCommit ───────────────▶│ force pre-committed (p)  ◀─── StateReq ──────┤
//!      │◀──────────── PreCommitted ──┤ ─────────────────────────────── Report ─────▶│
//!      ├── Decide, when all did ────▶│ resource: commit         ◀─── PreCommit, Decide
//! ```
//!
//! **Cost of a failure-free commit** until the last participant releases its locks, with the coordinator and N
//! participants in separate processes:
//!
//! | messages | forced writes | message delays to the decision, to the last release | forced writes on the critical path |
//! |--|--|--|--|
//! | N `Prepare` + N `Voted` + N `PreCommit` + N `PreCommitted` + N `Decide` = **5N** | *begun* + N *prepared* + N *pre-committed* = **2N + 1** | 4, 5 | 3 |
//!
//! Acknowledgements of the outcome follow in batches ([`Base::Collect`](crate::commit::Base)).
//!
//! **Within its model** it makes progress while one participant has not crashed. After a total failure it waits for all
//! participants to return. **Outside the model** outcomes can be mixed; a site that detects this reports
//! [`Event::Damage`].
//!
//! Deviations from the textbook: the pre-commit record is forced, because a total failure could otherwise lose an
//! acknowledged commit. The coordinator does not force its decision, which follows from durable state at the
//! participants unless none of them has pre-committed. A restarted site notifies the others immediately, so that they
//! do not wait for it.

mod coordinator;
mod message;
mod participant;
mod termination;

use std::sync::Arc;

use triune_transport::Nanos;

pub use coordinator::Coordinator;
pub use message::{Msg, Rank, State};
pub use participant::Participant;

use crate::commit::{
    Address, Config, Digest, Effect, Effects, Event, Input, IoSeq, Protocol, RecoverError, Recovered, ResolveError,
    Role, TxnId, View,
};

/// The machine of one role of three-phase commit.
#[derive(Clone, Debug)]
pub enum ThreePhase {
    /// Begins and decides transactions.
    Coordinator(Coordinator),
    /// Owns a resource; may become the backup coordinator.
    Participant(Participant),
}

impl Protocol for ThreePhase {
    type Msg = Msg;

    const NAME: &'static str = "three-phase";
    const TAG: u8 = 2;
    const ROLES: &'static [Role] = &[Role::Coordinator, Role::Participant];

    fn recover(
        role: Role,
        config: Arc<Config>,
        now: Nanos,
        from: Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        Ok(match role {
            Role::Coordinator => Self::Coordinator(Coordinator::recover(config, now, &from, out)?),
            Role::Participant => Self::Participant(Participant::recover(config, now, &from, out)?),
            role => return Err(RecoverError::Role { role }),
        })
    }

    fn role(&self) -> Role {
        match self {
            Self::Coordinator(_) => Role::Coordinator,
            Self::Participant(_) => Role::Participant,
        }
    }

    fn step(&mut self, now: Nanos, input: Input<Msg>, out: &mut Effects<Msg>) {
        match self {
            Self::Coordinator(machine) => machine.step(now, input, out),
            Self::Participant(machine) => machine.step(now, input, out),
        }
    }

    fn next_deadline(&self) -> Option<Nanos> {
        match self {
            Self::Coordinator(machine) => machine.next_deadline(),
            Self::Participant(machine) => machine.next_deadline(),
        }
    }

    fn view(&self) -> View {
        match self {
            Self::Coordinator(machine) => machine.view(),
            Self::Participant(machine) => machine.view(),
        }
    }

    fn digest(&self, to: &mut Digest<'_>) {
        to.u64(self.role() as u64);
        match self {
            Self::Coordinator(machine) => machine.digest(to),
            Self::Participant(machine) => machine.digest(to),
        }
    }

    fn check_invariants(&self) {
        match self {
            Self::Coordinator(machine) => machine.check_invariants(),
            Self::Participant(machine) => machine.check_invariants(),
        }
    }
}

/// Within its model the protocol does not block. Outside it, a manual decision here could only add damage.
fn nothing_to_resolve(txn: TxnId, out: &mut Effects<Msg>) {
    out.push(Effect::Resolved { txn, result: Err(ResolveError::NotHere), after: IoSeq::NONE });
}

fn misbehaved(from: Address, msg: &Msg, out: &mut Effects<Msg>) {
    if let Some(txn) = msg.txn() {
        out.event(Event::Misbehaved { from, txn, what: "sent a message that is invalid for its role" });
    }
}
