//! The `Protocol` trait: the state machine of one role at one node, in any commit protocol.
//!
//! After each `step`, execute each effect only after the write in its `after` field is durable, and keep the order of
//! the effects for one transaction and receiver. Safety depends on this rule.

use std::fmt;
use std::sync::Arc;

use triune_transport::Nanos;

use super::{Config, Digest, Effects, Input, RecoverError, Recovered, Role, View, Wire};

/// The pure state machine of one role. It handles many transactions concurrently.
///
/// It owns no file, socket, thread or clock. Time comes in as `now`, and all actions go out as effects. `Clone` is for
/// exhaustive search. Implemented by an enum over the roles, one file each.
pub trait Protocol: Sized + Clone + fmt::Debug {
    /// The messages that its machines exchange.
    type Msg: Wire;

    /// The name in logs, on command lines and in directories: `two-phase`, `three-phase`, `e3pc`, `paxos-commit`.
    const NAME: &'static str;
    /// The number in frames, different for each protocol.
    const TAG: u8;
    /// The protocol's roles. Each has one machine.
    const ROLES: &'static [Role];

    /// Rebuilds the machine of `role` from its log. Appends recovery actions, such as inquiries and resent decisions,
    /// to `out`.
    ///
    /// # Errors
    /// If the log or the role is invalid for this protocol. The machine must not start.
    fn recover(
        role: Role,
        config: Arc<Config>,
        now: Nanos,
        from: Recovered,
        out: &mut Effects<Self::Msg>,
    ) -> Result<Self, RecoverError>;

    /// The role that this machine was recovered for.
    fn role(&self) -> Role;

    /// Handles one input and appends its effects to `out`. Never blocks or fails; invalid messages change nothing.
    fn step(&mut self, now: Nanos, input: Input<Self::Msg>, out: &mut Effects<Self::Msg>);

    /// When to call `step(Timeout)` next, if nothing else happens. `None`: never.
    fn next_deadline(&self) -> Option<Nanos>;

    /// Returns the status of the machine and each of its transactions.
    fn view(&self) -> View;

    /// Hashes all state that determines future behaviour, excluding clocks.
    fn digest(&self, to: &mut Digest<'_>);

    /// Panics if an invariant of the machine does not hold. For tests, after every step.
    fn check_invariants(&self);

    /// Returns the hash of [`Protocol::digest`].
    fn fingerprint(&self) -> u128 {
        let mut digest = Digest::default();
        self.digest(&mut digest);
        digest.finish()
    }
}
