//! Two-phase commit: presumed nothing, presumed abort, presumed commit; read-only votes, one-phase, last agent.
//!
//! Sources: Gray, *Notes on data base operating systems*, 1978, 5.8.3.3; Mohan, Lindsay, Obermarck, *Transaction
//! management in the R\* distributed database management system*, 1986; Lampson, Lomet, *A new presumed commit
//! optimization*, 1993 (why a coordinator's memory is bounded by a low-water mark); Bernstein, Hadzilacos, Goodman
//! 1987, 7.4 (cooperative termination).
//!
//! **Survives** any crash of any site that comes back with its log, any loss, delay, duplication and reordering of
//! messages. **Blocks** while the coordinator is down and no live participant knows the outcome or has yet to vote.
//!
//! [`Coordinator`] and [`Participant`] are the two machines.

mod coordinator;
mod participant;
mod wire;

use std::sync::Arc;

use triune_transport::Nanos;

pub use self::coordinator::Coordinator;
pub use self::participant::Participant;
pub use self::wire::{Mode, Msg, TxnStatus};
use crate::commit::{Config, Digest, Effects, Input, Protocol, RecoverError, Recovered, Role, View};

/// Two-phase commit: the machine of one of its roles.
#[derive(Clone, Debug)]
pub enum TwoPhase {
    /// Starts transactions, decides and announces outcomes.
    Coordinator(Box<Coordinator>),
    /// Prepares, votes and applies the outcome.
    Participant(Box<Participant>),
}

impl Protocol for TwoPhase {
    type Msg = Msg;

    const NAME: &'static str = "two-phase";
    const TAG: u8 = 1;
    const ROLES: &'static [Role] = &[Role::Coordinator, Role::Participant];

    fn recover(
        role: Role,
        config: Arc<Config>,
        now: Nanos,
        from: Recovered,
        out: &mut Effects<Msg>,
    ) -> Result<Self, RecoverError> {
        match role {
            Role::Coordinator => Ok(Self::Coordinator(Box::new(Coordinator::recover(config, now, &from, out)?))),
            Role::Participant => Ok(Self::Participant(Box::new(Participant::recover(config, now, &from, out)?))),
            role => Err(RecoverError::Role { role }),
        }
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
