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
///
/// # Duties of the caller
/// The driver does all of this.
///
/// 1. Recover each machine from its own log, and execute the resulting effects.
/// 2. Take `now` after the input was dequeued, then call [`Self::step`].
/// 3. Execute each effect only when the write named by its `after` is durable, in order per transaction and receiver.
///    [`Gate`](super::Gate) does it.
/// 4. Call with [`Input::Timeout`] at [`Self::next_deadline`].
/// 5. Respond to every resource call. Report an error or panic as a no vote for *prepare*, and as "not done" for an
///    outcome.
/// 6. After a failed write: [`Input::IoFailed`], then stop the machine. Never retry a sync. While the log has
///    no space: [`Input::NoSpace`] once, and retry.
/// 7. Increase [`Recovered::boot`] each time the log is opened. Unique transaction ids depend on it.
///
/// # Example
/// Three machines connected by a loop, with instant writes and a reliable network:
///
/// ```
/// # #[cfg(feature = "two-phase")] {
/// use std::collections::{BTreeMap, VecDeque};
/// use std::sync::Arc;
/// use triune_transport::{Nanos, NodeId};
/// use triune_txn::commit::{
///     Address, Branch, Config, Effect, Effects, Input, Outcome, Protocol, Recovered, Redo, Request, ResourceResponse,
///     ResourceOp, TxnId, Vote,
/// };
/// use triune_txn::two_phase::TwoPhase;
///
/// let sites = [Address::coordinator(NodeId(3)), Address::participant(NodeId(1)), Address::participant(NodeId(2))];
/// let mut machines: BTreeMap<_, _> = sites.map(|at| {
///     let config = Arc::new(Config::new(at.node));
///     let boot = Recovered { boot: 1, ..Recovered::default() };
///     (at, TwoPhase::recover(at.role, config, Nanos::ZERO, boot, &mut Effects::default()).unwrap())
/// }).into();
/// let txn = TxnId::new(NodeId(3), 1, 1);
/// let branches = [1, 2].map(|n| Branch { node: NodeId(n), body: "buy tea".into() }).into();
/// let mut inputs = VecDeque::from([(sites[0], Input::Commit(Request { txn, branches }))]);
/// let mut answer = None;
/// while let Some((at, input)) = inputs.pop_front() {
///     let mut out = Effects::default();
///     machines.get_mut(&at).unwrap().step(Nanos::ZERO, input, &mut out);
///     for effect in out.drain() {
///         match effect {
///             Effect::Persist(write) => inputs.push_back((at, Input::Persisted(write.seq))),
///             Effect::Send { to, msg, .. } => inputs.push_back((to, Input::Message { from: at, msg })),
///             Effect::Resource { op: ResourceOp::Prepare { txn, .. }, .. } => {
///                 let yes = ResourceResponse::Prepared { txn, vote: Vote::Yes, redo: Redo::new() };
///                 inputs.push_back((at, Input::Resource(yes)));
///             }
///             Effect::Resource { op: ResourceOp::Finish { txn, .. }, .. } => {
///                 inputs.push_back((at, Input::Resource(ResourceResponse::Finished { txn, is_done: true })));
///             }
///             Effect::Reply { result, .. } => answer = Some(result),
///             _ => {}
///         }
///     }
/// }
/// assert_eq!(answer, Some(Ok(Outcome::Commit)));
/// # }
/// ```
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
