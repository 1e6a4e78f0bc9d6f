//! The coordinator of one transaction, as a pure state machine. It runs at the member that the client called.
//!
//! This is two-phase commit: the other groups lock their keys and vote, and then one entry in the home group decides.
//! If the coordinator stops, the groups' leaders commit or abort what it has prepared.
//!
//! ```text
//!             ┌───────────── one group has everything ─────────────┐
//! ready ─▶ locating ─▶ preparing ─── all have voted ──────────▶ deciding ─▶ committing ─▶ done
//!   ▲                      │ rejected, or no response              │ rejected
//!   └─── RetryReason ─ aborting ◀─────────────────────────────────┘
//! ```
//! The coordinator writes no log of its own, and may stop anywhere. It works in rounds: all calls of a round are sent
//! concurrently, and the next step takes all their responses.
//!
//! The first attempt prepares in all groups concurrently, and does not wait for a locked key. If it meets one, it
//! aborts, and the later attempts lock the groups in ascending order and wait. A transaction therefore waits only for
//! groups above those in which it has locks, and no cycle can form.
//!
//! `shell.rs` makes the calls and reads the clocks.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::mem;

use triune_member::api::{Call, FIRST_GROUP, Header, Reply, RequestError};
use triune_member::store::{Op, Ops, Rng};
use triune_transport::{GroupId, Nanos};

use super::decisions::{Decide, DecisionOp, Veto};
use super::voter::{Prepare, RetryReason, Shares, Splitter, Vote};
use super::{Branch, Committed, CursorTxn, Error, Options, Transaction};

/// Commits one [`Transaction`]. [`Transaction::commit`] runs it against a member, and a simulator can do the same.
#[derive(Debug)]
pub struct Coordinator {
    /// The type of each part, which identifies its reply in [`Committed`].
    kinds: Vec<TypeId>,
    /// The operation of each part.
    ops: Vec<Op>,
    /// The index and the splitter of the part whose keys can be in any group.
    split_part: Option<(usize, &'static dyn Splitter)>,
    options: Options,
    /// Yields the id of each attempt, and the other random numbers.
    ids: Rng,
    /// Whether an attempt first looks up the groups of the keys. Otherwise it assumes that group 0 has them all.
    locates: bool,
    /// Whether an attempt locks the groups in ascending order and waits for locked keys.
    is_ordered: bool,
    /// Whether the client has disconnected.
    is_abandoned: bool,
    /// Whether a prepare of an earlier attempt has an unknown outcome, for example because it has timed out.
    has_unanswered_prepare: bool,
    /// How long the next attempt may lock keys without a decision.
    lock_ms: u64,
    phase: Phase,
}

/// The time of a step.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The time since the first step.
    pub elapsed: Nanos,
    /// This member's estimate of log time. A wrong one costs an attempt, and is never unsafe.
    pub log_ms: u64,
}

/// What to do before the next [`Coordinator::step`].
#[derive(Debug)]
pub enum Next {
    /// Make these calls concurrently, and pass on their responses in the same order. Those for a data group go through
    /// [`Splitter::forward`].
    Calls {
        /// The calls, which may go to different groups.
        calls: Vec<Call>,
        /// The timeout of each call. With `None`, only the member's own applies.
        timeout: Option<Nanos>,
    },
    /// Wait this long, and pass on no responses.
    Pause(Nanos),
    /// The transaction has ended. Take no further step.
    Done(Result<Committed, Error>),
}

type CallResult = Result<(Header, Reply), RequestError>;

/// The round whose responses the next step takes.
#[derive(Debug)]
enum Phase {
    Ready,
    Locating,
    /// Phase 1, with the groups that were asked in this round.
    Preparing(Attempt, Vec<GroupId>),
    /// The commit point. There is no attempt if locating was skipped and the whole transaction is one entry of group 0.
    Deciding(Option<Attempt>),
    Committing(Attempt, Decided),
    /// Phase 2 of a failed attempt, with the reason of the failure.
    Aborting(RequestError),
}

/// One attempt to commit the transaction, with its own id.
#[derive(Debug)]
struct Attempt {
    shares: Box<dyn Shares>,
    /// The group whose entry decides. It does not vote.
    home: GroupId,
    prepare: Prepare,
    votes: BTreeMap<GroupId, Vote>,
}

/// The decision, and the replies collected so far.
#[derive(Debug)]
struct Decided {
    header: Header,
    branch: Branch,
    /// The replies of the parts that are not split.
    replies: Vec<Reply>,
    /// The replies of the groups that have run their share.
    shares: BTreeMap<GroupId, Reply>,
}

impl Coordinator {
    /// Creates the coordinator of `transaction`. `seed` must be random, because it yields the ids of the attempts.
    ///
    /// `is_spread` says whether keys are known to be outside group 0. If not, the first attempt skips locating.
    pub fn new(transaction: Transaction, options: Options, seed: u64, is_spread: bool) -> Self {
        let Transaction { parts } = transaction;
        Self {
            kinds: parts.iter().map(|part| part.kind()).collect(),
            split_part: parts.iter().enumerate().find_map(|(at, part)| Some((at, part.splitter()?))),
            ops: parts.into_iter().map(|part| part.into_op()).collect(),
            options,
            ids: Rng::new(seed),
            locates: is_spread,
            is_ordered: false,
            is_abandoned: false,
            has_unanswered_prepare: false,
            lock_ms: LOCK_MS_MIN,
            phase: Phase::Ready,
        }
    }

    /// Takes the responses to the calls of the last [`Next`]. The first step takes none.
    ///
    /// # Panics
    /// If `responses` belong to other calls.
    pub fn step(&mut self, now: Now, mut responses: Vec<Result<(Header, Reply), RequestError>>) -> Next {
        match mem::replace(&mut self.phase, Phase::Ready) {
            Phase::Ready => self.begin(now),
            Phase::Locating => self.on_located(now, responses.remove(0)),
            Phase::Preparing(attempt, asked) => self.on_votes(now, attempt, asked.into_iter().zip(responses)),
            Phase::Deciding(attempt) => self.on_decision(now, attempt, responses.remove(0)),
            Phase::Committing(attempt, decided) => self.on_commits(now, attempt, decided, responses),
            // The responses to the aborts are ignored. If one has failed, recovery releases those locks after the
            // deadline.
            Phase::Aborting(reason) => self.retry(now, reason),
        }
    }

    /// Records that the client has disconnected, so that no further decision is proposed.
    ///
    /// Returns whether groups may have locked keys. If so, continue with the steps: they release the locks, which would
    /// otherwise block other clients until the deadline.
    pub fn abandon(&mut self) -> bool {
        self.is_abandoned = true;
        match &self.phase {
            Phase::Ready | Phase::Locating => false,
            Phase::Deciding(attempt) => attempt.as_ref().is_some_and(|attempt| !attempt.votes.is_empty()),
            Phase::Preparing(..) | Phase::Committing(..) | Phase::Aborting(_) => true,
        }
    }

    fn begin(&mut self, now: Now) -> Next {
        // Without a split part, or without locating, everything goes into one entry of group 0.
        let Some((_, splitter)) = self.split_part.filter(|_| self.locates) else { return self.decide(now, None) };
        self.phase = Phase::Locating;
        Next::Calls { calls: vec![splitter.locate()], timeout: self.time_left(now) }
    }

    fn on_located(&mut self, now: Now, answer: CallResult) -> Next {
        let (at, splitter) = self.split_part.expect("only a split part is located");
        let op = self.ops.get(at).expect("the part has an operation");
        match answer.and_then(|(_, located)| splitter.split(op, located)) {
            Ok(shares) => self.begin_attempt(now, shares),
            Err(error) => self.retry(now, definite(error)),
        }
    }

    fn begin_attempt(&mut self, now: Now, shares: Box<dyn Shares>) -> Next {
        // If the split part is the only part and has a single group, the transaction is one ordinary entry there.
        // Otherwise group 0 decides, because it has the other stores and the record of decisions.
        let home = match *shares.groups() {
            [group] if self.ops.len() == 1 => group,
            _ => FIRST_GROUP,
        };

        // The transaction must not commit after its client has timed out.
        let lock_ms = self.time_left(now).map_or(self.lock_ms, |left| left.as_millis().min(self.lock_ms));
        let prepare = Prepare { id: self.ids.draw(), deadline_ms: now.log_ms + lock_ms, waits: self.is_ordered };
        self.prepare(now, Attempt { shares, home, prepare, votes: BTreeMap::new() })
    }

    /// Phase 1: prepares the groups that have not voted yet, or decides if all have.
    fn prepare(&mut self, now: Now, attempt: Attempt) -> Next {
        if self.is_abandoned {
            return self.abort(now, &attempt, Vec::new(), RequestError::Late);
        }

        let mut asked = attempt.shares.groups();
        asked.retain(|group| *group != attempt.home && !attempt.votes.contains_key(group));
        if asked.is_empty() {
            return self.decide(now, Some(attempt));
        }

        let Some(left_ms @ 1..) = attempt.prepare.deadline_ms.checked_sub(now.log_ms) else {
            return self.abort(now, &attempt, Vec::new(), RetryReason::Late.into());
        };
        if attempt.prepare.waits {
            // Locks are taken one group at a time, in ascending order. This prevents deadlocks.
            asked.truncate(1);
        }

        let call = |&group: &GroupId| self.call(group, Ops::One(attempt.shares.op(group, Some(attempt.prepare))));
        let calls = asked.iter().map(call).collect();
        self.phase = Phase::Preparing(attempt, asked);
        Next::Calls { calls, timeout: Some(Nanos::from_millis(left_ms.min(self.lock_ms))) }
    }

    fn on_votes(
        &mut self,
        now: Now,
        mut attempt: Attempt,
        responses: impl Iterator<Item = (GroupId, CallResult)>,
    ) -> Next {
        let mut rejections = Vec::new();
        // The groups that did not respond. Their prepare may have taken effect.
        let mut silent = Vec::new();

        for (group, answer) in responses {
            match answer {
                Ok((_, reply)) => {
                    attempt.votes.insert(group, attempt.shares.vote(reply).expect("a prepare is answered by a vote"));
                }
                // The group's lock wait timed out. The next round retries it, and keeps the locks in lower groups.
                Err(rejection) if attempt.prepare.waits && rejection.as_own() == Some(&RetryReason::Locked) => {}
                Err(rejection) => {
                    if rejection.is_outcome_unknown() {
                        silent.push(group);
                    }
                    rejections.push(definite(rejection));
                }
            }
        }

        // Another attempt is useless if one of the reasons is final, so prefer such a reason: `false` sorts first.
        let is_retryable = |rejection: &RequestError| rejection.as_own::<RetryReason>().is_some();
        match rejections.into_iter().min_by_key(is_retryable) {
            Some(reason) => self.abort(now, &attempt, silent, reason),
            None => self.prepare(now, attempt),
        }
    }

    /// The commit point: one entry has the votes of the other groups, and all that belongs to its own.
    fn decide(&mut self, now: Now, attempt: Option<Attempt>) -> Next {
        let mut ops = self.ops.clone();
        if let (Some(Attempt { shares, home, prepare, votes }), Some((at, _))) = (&attempt, self.split_part) {
            // The home group runs only its own share of the split part, or nothing of it. That share has no `Prepare`,
            // so it runs immediately and takes no locks.
            let home_share = shares.groups().contains(home).then(|| shares.op(*home, None));
            ops.splice(at..=at, home_share);
            if !votes.is_empty() {
                if let Some(once) = ops.iter_mut().find_map(|op| op.get_mut::<CursorTxn>()?.once.as_mut()) {
                    once.elsewhere = shares.keep(votes);
                }
                ops.push(DecisionOp::Decide(Decide::new(prepare.id, prepare.deadline_ms, votes)).into());
            }
        }

        let home = attempt.as_ref().map_or(FIRST_GROUP, |attempt| attempt.home);
        // An empty transaction has nothing to log. A health check supplies the header that its caller needs.
        let call = if ops.is_empty() { Call::Health } else { self.call(home, Ops::All(ops)) };
        self.phase = Phase::Deciding(attempt);
        Next::Calls { calls: vec![call], timeout: self.time_left(now) }
    }

    fn on_decision(&mut self, now: Now, attempt: Option<Attempt>, answer: CallResult) -> Next {
        let (header, reply) = match (answer, &attempt) {
            (Ok(answer), _) => answer,
            // The decision may be in the log. An abort could then undo the other groups' shares of a committed
            // transaction, so the locks stay until recovery has read the outcome.
            (Err(error), _) if error.is_outcome_unknown() => return Next::Done(Err(Error::Unknown(error))),
            (Err(error), Some(attempt)) => return self.abort(now, attempt, Vec::new(), attempt.explain(error)),
            (Err(error), None) => return self.retry(now, error),
        };

        let (branch, replies) = match reply {
            Reply::Commit { succeeded, replies } => (Branch::of(succeeded), replies),
            Reply::Health => (Branch::Success, Vec::new()),
            other => unreachable!("the member answered a commit with {other:?}"),
        };
        let mut decided = Decided { header, branch, replies, shares: BTreeMap::new() };

        let (Some(attempt), Some((at, _))) = (attempt, self.split_part) else { return self.done(decided) };
        if attempt.shares.groups().contains(&attempt.home) {
            decided.shares.insert(attempt.home, decided.replies.remove(at));
        }
        // Keep one reply for each part that is not split. This drops the reply to `Decide`, which is the last.
        decided.replies.truncate(self.ops.len() - 1);
        self.commit(attempt, decided)
    }

    /// Phase 2. From here on the transaction has committed, so no error may say that nothing has changed.
    fn commit(&mut self, attempt: Attempt, mut decided: Decided) -> Next {
        let finish = |group| attempt.finish(group, Some(decided.branch));
        let calls: Vec<Call> = attempt.unfinished(&decided).into_iter().map(finish).collect();
        if !calls.is_empty() {
            self.phase = Phase::Committing(attempt, decided);
            // The client's timeout no longer applies, because the locks must be released in any case.
            return Next::Calls { calls, timeout: None };
        }

        // A member that received a group's commit entry inside a snapshot has not run it, and so lacks its results. The
        // transaction has committed, so the error must be "outcome unknown".
        let merged = attempt.shares.merge(decided.branch, mem::take(&mut decided.shares));
        let (Some(reply), Some((at, _))) = (merged, self.split_part) else {
            return Next::Done(Err(Error::Unknown(RequestError::Unknown)));
        };
        decided.replies.insert(at, reply);
        self.done(decided)
    }

    fn on_commits(&mut self, now: Now, attempt: Attempt, mut decided: Decided, responses: Vec<CallResult>) -> Next {
        let mut failure = None;
        for (group, answer) in attempt.unfinished(&decided).into_iter().zip(responses) {
            match answer {
                Ok((_, reply)) => {
                    decided.shares.insert(group, reply);
                }
                Err(error) => failure = Some(error),
            }
        }

        match failure {
            None => self.commit(attempt, decided),
            Some(RequestError::Stopped | RequestError::Ended) => Next::Done(Err(Error::Unknown(RequestError::Ended))),
            Some(_) if self.has_given_up(now) => Next::Done(Err(Error::Unknown(RequestError::TimedOut))),
            // After the pause, the next step has no responses, and so retries the calls to the unfinished groups.
            Some(_) => {
                self.phase = Phase::Committing(attempt, decided);
                Next::Pause(RETRY_PAUSE)
            }
        }
    }

    /// Phase 2 of an attempt that has no decision and will get none. The `silent` groups may have locks too.
    fn abort(&mut self, now: Now, attempt: &Attempt, silent: Vec<GroupId>, reason: RequestError) -> Next {
        self.has_unanswered_prepare |= !silent.is_empty();
        let prepared = attempt.votes.keys().copied().chain(silent);
        let calls: Vec<Call> = prepared.map(|group| attempt.finish(group, None)).collect();
        if calls.is_empty() {
            return self.retry(now, reason);
        }
        self.phase = Phase::Aborting(reason);
        Next::Calls { calls, timeout: Some(ABORT_WAIT) }
    }

    /// Starts another attempt after one that changed nothing, or ends the transaction if `rejection` is final.
    fn retry(&mut self, now: Now, rejection: RequestError) -> Next {
        // An unanswered prepare can still be on its way through a log, and take the capacity that this attempt needed.
        // The member may also be overloaded, so the pause is long and random.
        let may_be_own_load = rejection == RequestError::Busy && self.has_unanswered_prepare;
        if may_be_own_load && !self.is_abandoned && !self.has_given_up(now) {
            let pause = BUSY_PAUSE_MIN.after(Nanos(self.ids.draw() % BUSY_PAUSE_MIN.0));
            return Next::Pause(self.time_left(now).map_or(pause, |left| left.min(pause)));
        }
        let Some(&reason) = rejection.as_own::<RetryReason>() else {
            return Next::Done(Err(Error::Rejected(rejection)));
        };
        if self.is_abandoned || self.has_given_up(now) {
            // No attempt has changed anything, so the client gets a definite rejection.
            return Next::Done(Err(Error::Rejected(match reason {
                RetryReason::Late => RequestError::NeverProposed,
                RetryReason::Stale => rejection,
                RetryReason::NoLeader => RequestError::NoLeader,
                _ => RequestError::Busy,
            })));
        }

        // An attempt that skipped locating may have been rejected because a key is not in group 0.
        self.locates = true;
        match reason {
            // The group's leader lets the next attempt wait, so it needs no pause.
            RetryReason::Locked => {
                self.is_ordered = true;
                return self.begin(now);
            }
            // The attempt has missed its deadline. Allow more time, or on slow disks every attempt would miss it.
            RetryReason::Late => self.lock_ms = (2 * self.lock_ms).min(Prepare::LOCK_MS_MAX / 2),
            // Another client has changed a key of a script, or has run a long one. The pause is random, or the
            // competing clients would collide again.
            RetryReason::Stale => return Next::Pause(Nanos(self.ids.draw() % RETRY_PAUSE.0)),
            RetryReason::Moved | RetryReason::Paused | RetryReason::NoLeader => {}
        }
        Next::Pause(RETRY_PAUSE)
    }

    fn done(&mut self, Decided { header, branch, replies, .. }: Decided) -> Next {
        let replies = mem::take(&mut self.kinds).into_iter().zip(replies).collect();
        Next::Done(Ok(Committed { header, branch, is_repeat: false, replies }))
    }

    /// Returns a write that runs with the client's permissions.
    fn call(&self, group: GroupId, ops: Ops) -> Call {
        let call = Call::Write { group, ops };
        match &self.options.principal {
            Some(principal) => call.by(principal.clone()),
            None => call,
        }
    }

    fn time_left(&self, now: Now) -> Option<Nanos> {
        self.options.wait.timeout.map(|timeout| timeout.since(now.elapsed))
    }

    fn has_given_up(&self, now: Now) -> bool {
        now.elapsed.after(RETRY_PAUSE) >= self.options.wait.timeout.unwrap_or(RETRY_TIME_MAX).min(RETRY_TIME_MAX)
    }
}

impl Attempt {
    /// Returns the call of phase 2, which runs the branch `outcome`, or aborts with `None`. It names no user, so that a
    /// revoked permission cannot leave the keys locked.
    fn finish(&self, group: GroupId, outcome: Option<Branch>) -> Call {
        Call::Write { group, ops: Ops::One(self.shares.finish(self.prepare.id, outcome)) }
    }

    /// Lists the groups that have voted but not yet run their share.
    fn unfinished(&self, decided: &Decided) -> Vec<GroupId> {
        self.votes.keys().copied().filter(|group| !decided.shares.contains_key(group)).collect()
    }

    /// Replaces a [`Veto`] by the reason of the group that gave it.
    fn explain(&self, error: RequestError) -> RequestError {
        let mut vetoes = self.votes.values().flat_map(|vote| &vote.vetoes);
        let veto = vetoes.find(|(branch, _)| error.as_own() == Some(&Veto(*branch)));
        veto.map_or(error, |(_, reason)| reason.clone())
    }
}

/// Whether a call of [`Next::Calls`] must go through [`Splitter::forward`].
pub fn is_for_data_group(call: &Call) -> bool {
    match call {
        Call::By { call, .. } => is_for_data_group(call),
        Call::Write { group, .. } | Call::Read { group, .. } => *group != FIRST_GROUP,
        _ => false,
    }
}

/// Replaces "outcome unknown" by a definite rejection. Before the decision, no call can have committed anything.
fn definite(rejection: RequestError) -> RequestError {
    match rejection {
        RequestError::TimedOut | RequestError::Unknown | RequestError::NeverProposed => RetryReason::Late.into(),
        RequestError::Ended => RequestError::Stopped,
        rejection => rejection,
    }
}

/// How long the keys stay locked if the coordinator dies in its first attempt.
const LOCK_MS_MIN: u64 = 1_000;
/// No attempt begins after this. It is longer than an election, and than the pause for a backup whose member dies.
const RETRY_TIME_MAX: Nanos = Nanos::from_secs(10);
/// The timeout of an abort.
const ABORT_WAIT: Nanos = Nanos::from_secs(1);
const RETRY_PAUSE: Nanos = Nanos::from_millis(20);
/// The pause after a busy group lasts up to twice as long.
const BUSY_PAUSE_MIN: Nanos = Nanos::from_millis(500);
