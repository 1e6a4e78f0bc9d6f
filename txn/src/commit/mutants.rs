//! Injected bugs, chosen at run time. The simulator must find each of them. Production builds do not contain them.

/// A bug that tests can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Mutant {
    /// The coordinator sends a decision before it is durable.
    DecisionBeforeDurable,
    /// A recovered coordinator inverts its presumption.
    PresumptionReversed,
    /// A late PREPARE joins a transaction that is finished.
    LatePrepareJoins,
    /// A participant that voted yes aborts when it has waited too long.
    VoteChangedAfterTimeout,
    /// A participant sends its vote before it is durable.
    VoteBeforeDurable,
    /// A participant reports an abort to a peer before its rejection is durable.
    RejectionNotForced,
    /// The coordinator forgets a decision before all participants have acknowledged it.
    ForgottenBeforeAcks,
    /// A duplicate vote counts for two participants.
    VoteCountedTwice,
    /// Recovery replays outcomes in id order instead of decision order.
    RedoOutOfOrder,
    /// The log drops redo data before the resource has flushed.
    RedoForgottenBeforeFlush,
    /// An acceptor that has promised a higher ballot still accepts votes of ballot 0.
    VoteAfterPromise,
}

impl Mutant {
    /// Every mutant.
    pub const ALL: [Self; 11] = [
        Self::DecisionBeforeDurable,
        Self::PresumptionReversed,
        Self::LatePrepareJoins,
        Self::VoteChangedAfterTimeout,
        Self::VoteBeforeDurable,
        Self::RejectionNotForced,
        Self::ForgottenBeforeAcks,
        Self::VoteCountedTwice,
        Self::RedoOutOfOrder,
        Self::RedoForgottenBeforeFlush,
        Self::VoteAfterPromise,
    ];
}
