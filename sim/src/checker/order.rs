//! Checks a history against the total order of revisions, as reported by a watch from revision 1 on each member.
//!
//! The store numbers its writes, so no search is needed, and transactions and ranges are checked as a whole.
//!
//! 1. The orders seen at all members are equal, and each is one a store can have produced (revisions without gap,
//!    versions counted).
//! 2. Each acknowledged write appears at its revision with exactly its own effect. Lost writes are reported first,
//!    because they cause other violations.
//! 3. Each read equals the model at its revision; so does each comparison of a transaction.
//! 4. Revisions follow real time: an operation invoked after a response sees at least that response's revision, and a
//!    write gets a later one. (A serializable read may be stale, but must still match the model.)
//! 5. Every revision has one cause: an acknowledged write, or an unknown one used at most once, or the expiry of a
//!    lease, which removes exactly the keys attached to it.
//!
//! An unknown write is one that got no response. The model is the reference store in `order/model.rs`.

mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use triune_transport::Nanos;

pub use self::model::{Act, ActResult, Compare, Event, Key, KeyRange, Kv, Op, Relation, Reply, Revision, Target};
use self::model::{Effect, Timeline};
use super::{Malformed, Operation, validate};

/// The revisions that one member's watch reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberOrder {
    /// The member's name.
    pub member: String,
    /// From the first revision to the last.
    pub revisions: Vec<Revision>,
}

/// What was checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Revisions in the order.
    pub revisions: usize,
    /// Acknowledged writes that appear at their revision.
    pub writes: usize,
    /// Acknowledged operations without effect: reads, failed comparisons, deletes of nothing.
    pub reads: usize,
    /// The revisions at which an acknowledged revoke removed keys, each with the revoke's position in the history.
    pub revokes: BTreeMap<i64, usize>,
    /// The writes of unknown outcome that explain a revision, by their number in the history.
    pub took_effect: BTreeSet<usize>,
    /// Writes of unknown outcome that never took effect.
    pub unknown_never: usize,
    /// Revisions explained by a lease expiry.
    pub leases_ended: usize,
}

/// A failed check. Operations are identified by their position in the history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Violation {
    /// The code that recorded the history has a bug.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// Two members showed different orders.
    #[error("{first} and {second} differ at revision {revision}: {left} against {right}")]
    MembersDiffer {
        first: String,
        second: String,
        revision: i64,
        /// The events of the first member at that revision.
        left: String,
        /// The events of the second member at that revision.
        right: String,
    },
    /// A revision that no store can have written.
    #[error("revision {revision}: {reason}")]
    Impossible { revision: i64, reason: String },
    /// An acknowledged write is not in the order.
    #[error("lost write: {op} was acknowledged at revision {revision}, which contains {found}")]
    Lost {
        op: Described,
        /// The revision in the response.
        revision: i64,
        /// What the order shows there instead.
        found: String,
    },
    /// A response names a revision that does not exist.
    #[error("{op} returned at revision {revision}, the order ends at {last}")]
    UnknownRevision {
        op: Described,
        /// The revision in the response.
        revision: i64,
        /// The last revision in the order.
        last: i64,
    },
    /// An acknowledged write had the wrong effect.
    #[error("{op} was acknowledged at revision {revision}, which shows {found} instead of {expected}")]
    WrongEffect {
        op: Described,
        /// The revision in the response.
        revision: i64,
        /// The operation's effect in the model.
        expected: String,
        found: String,
    },
    /// Two acknowledged writes claim one revision.
    #[error("{op} and {other} were both acknowledged at revision {revision}")]
    ClaimedTwice { op: Described, other: Described, revision: i64 },
    /// A response differs from the model at its revision.
    #[error("{op} returned {found} at revision {revision}, but the model expects {expected}")]
    WrongResponse {
        op: Described,
        /// The revision of the response.
        revision: i64,
        expected: String,
        found: String,
    },
    /// The revisions contradict real-time order.
    #[error("{op} returned at revision {revision}, though revision {seen} had been seen before it was called")]
    RealTimeOrder {
        op: Described,
        revision: i64,
        /// The revision of an earlier response.
        seen: i64,
    },
    /// No request explains this revision: a write was invented or applied twice.
    #[error("no operation explains revision {revision}: {found}")]
    NoCause { revision: i64, found: String },
}

/// The description of an operation in a violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Described {
    /// The operation's position in the history.
    pub number: usize,
    /// Client, times and request.
    pub text: String,
}

impl fmt::Display for Described {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{} {}", self.number, self.text)
    }
}

/// Checks `history` against the orders that the members' watches gave. `may_end` returns whether a lease may expire.
/// O(n log n), except for unknown outcomes that could explain several revisions.
///
/// # Errors
/// The first violation found.
pub fn check(
    history: &[Operation<Op, Reply>],
    orders: &[MemberOrder],
    may_end: impl Fn(i64) -> bool,
) -> Result<Report, Violation> {
    validate(history)?;
    members_agree(orders)?;
    let revisions = orders.first().map(|order| order.revisions.as_slice()).unwrap_or_default();
    let timeline = Timeline::build(revisions)?;
    let seen = seen_before(history);
    let mut check = Check { history, timeline, seen, claimed: BTreeMap::new(), report: Report::default() };
    check.report.revisions = revisions.len();
    check.check_no_write_is_lost()?;
    // A revoke's response does not show whether it removed keys. It owns its revision only if no other operation claims
    // it.
    let is_revoke = |number: &usize| matches!(history.get(*number).map(|o| &o.op), Some(Op::LeaseRevoke(_)));
    let (revokes, others): (Vec<_>, Vec<_>) = (0..history.len()).partition(is_revoke);
    for number in others.iter().chain(&revokes) {
        check.check_response(*number)?;
    }
    check.check_real_time()?;
    check.check_causes(revisions, may_end)?;
    Ok(check.report)
}

/// Returns the store's contents after these revisions, by key.
///
/// # Errors
/// [`Violation::Impossible`] if no store can have written them.
pub fn contents(revisions: &[Revision]) -> Result<Vec<Kv>, Violation> {
    Ok(Timeline::build(revisions)?.contents())
}

/// Rule 1: all members report the same revisions.
fn members_agree(orders: &[MemberOrder]) -> Result<(), Violation> {
    let Some((first, others)) = orders.split_first() else { return Ok(()) };
    for second in others {
        let longest = first.revisions.len().max(second.revisions.len());
        for i in 0..longest {
            let left = first.revisions.get(i);
            let right = second.revisions.get(i);
            if left != right {
                return Err(Violation::MembersDiffer {
                    first: first.member.clone(),
                    second: second.member.clone(),
                    revision: left.or(right).map_or(0, |r| r.revision),
                    left: left.map_or_else(|| "nothing".into(), |r| format!("{:?}", r.events)),
                    right: right.map_or_else(|| "nothing".into(), |r| format!("{:?}", r.events)),
                });
            }
        }
    }
    Ok(())
}

/// A check in progress. An operation's number is its position in the history.
struct Check<'a> {
    history: &'a [Operation<Op, Reply>],
    timeline: Timeline,
    /// For each operation the newest revision returned before it was called.
    seen: Vec<i64>,
    /// Which operation each revision belongs to.
    claimed: BTreeMap<i64, usize>,
    report: Report,
}

impl Check<'_> {
    fn describe(&self, number: usize) -> Described {
        let text = self.history.get(number).map(|o| {
            let until = o.ret.as_ref().map_or_else(|| "?".into(), |(at, _)| format!("{at:?}"));
            format!("client {} [{:?} .. {until}] {:?}", o.client, o.call, o.op)
        });
        Described { number, text: text.unwrap_or_default() }
    }

    /// Rule 2: each response that reports a change has such a change at its revision.
    fn check_no_write_is_lost(&self) -> Result<(), Violation> {
        for (number, Operation { op, ret, .. }) in self.history.iter().enumerate() {
            let Some((_, reply)) = ret.as_ref().filter(|(_, reply)| reply.claims_effect()) else { continue };
            let revision = reply.revision;
            let events = self.timeline.events(revision);
            if !op.may_produce(&events) {
                let found = if events.is_empty() { "nothing".into() } else { format!("{events:?}") };
                return Err(Violation::Lost { op: self.describe(number), revision, found });
            }
        }
        Ok(())
    }

    /// Rules 2 and 3: compares the response of operation `number`, if it has one, with the model.
    fn check_response(&mut self, number: usize) -> Result<(), Violation> {
        let Some(Operation { op, ret: Some((_, reply)), .. }) = self.history.get(number) else { return Ok(()) };
        let revision = reply.revision;
        if revision > self.timeline.last() {
            let last = self.timeline.last();
            return Err(Violation::UnknownRevision { op: self.describe(number), revision, last });
        }

        // An effective write is evaluated on the previous revision. Anything else is a read at its own.
        let written = self.timeline.effect(op, revision - 1, revision);
        let read = self.timeline.effect(op, revision, revision);
        let fits_as_write = op.may_write() && !written.events.is_empty() && written.agrees(reply);
        let fits_as_read = read.events.is_empty() && read.agrees(reply);
        // Both can be true for a revoke, whose response has no results: it may have removed the keys at this revision,
        // or found them already gone. It counts as the write if the revision has exactly its effect, has no other
        // owner, and was not seen before the call.
        let is_unclaimed = !self.claimed.contains_key(&revision) && self.seen(number) < revision;
        let fits_revision = || is_unclaimed && self.timeline.events(revision) == written.events;
        if fits_as_write && (!fits_as_read || fits_revision()) {
            return self.claim(number, revision, &written);
        }
        if fits_as_read {
            self.report.reads += 1;
            return Ok(());
        }
        let expected = format!("{:?}", read.results);
        let found = format!("{:?}", reply.results);
        Err(Violation::WrongResponse { op: self.describe(number), revision, expected, found })
    }

    /// Assigns `revision` to operation `number`, whose effect in the model is `written`.
    fn claim(&mut self, number: usize, revision: i64, written: &Effect) -> Result<(), Violation> {
        let found = self.timeline.events(revision);
        if found != written.events {
            let expected = format!("{:?}", written.events);
            let found = format!("{found:?}");
            return Err(Violation::WrongEffect { op: self.describe(number), revision, expected, found });
        }
        if let Some(other) = self.claimed.insert(revision, number) {
            return Err(Violation::ClaimedTwice { op: self.describe(number), other: self.describe(other), revision });
        }
        if matches!(self.history.get(number).map(|o| &o.op), Some(Op::LeaseRevoke(_))) {
            self.report.revokes.insert(revision, number);
        }
        self.report.writes += 1;
        Ok(())
    }

    /// Rule 4: no response has an older revision than one that was returned before its call.
    fn check_real_time(&self) -> Result<(), Violation> {
        for (number, operation) in self.history.iter().enumerate() {
            let Operation { op, ret: Some((_, Reply { revision, .. })), .. } = operation else { continue };
            let revision = *revision;
            let seen = self.seen(number);
            // A read may show the newest revision from before its call. A write must create a later one.
            let writes = self.claimed.get(&revision) == Some(&number);
            let is_too_old = revision < seen || (writes && revision == seen);
            if is_too_old && !op.is_serializable() {
                return Err(Violation::RealTimeOrder { op: self.describe(number), revision, seen });
            }
        }
        Ok(())
    }

    fn seen(&self, number: usize) -> i64 {
        self.seen.get(number).copied().unwrap_or(0)
    }

    /// Rule 5: gives each unclaimed revision its own cause, by a bipartite matching with the unknown writes.
    fn check_causes(&mut self, revisions: &[Revision], may_end: impl Fn(i64) -> bool) -> Result<(), Violation> {
        let unknown: Vec<_> =
            self.history.iter().enumerate().filter(|(_, o)| o.ret.is_none() && o.op.may_write()).collect();
        // For each unclaimed revision, the numbers of the unknown writes that would have exactly its effect.
        let mut causes: BTreeMap<i64, Vec<usize>> = BTreeMap::new();
        for revision in revisions.iter().filter(|r| !self.claimed.contains_key(&r.revision)) {
            let revision = revision.revision;
            let events = self.timeline.events(revision);
            let could_cause = |(n, o): &&(usize, &Operation<Op, Reply>)| {
                self.seen(*n) < revision && self.timeline.effect(&o.op, revision - 1, revision).events == events
            };
            let candidates: Vec<usize> = unknown.iter().filter(could_cause).map(|(n, _)| *n).collect();
            causes.insert(revision, candidates);
        }

        // The revision that each unknown write is matched with, by the number of the write.
        let mut used: BTreeMap<usize, i64> = BTreeMap::new();
        for revision in causes.keys().copied().collect::<Vec<_>>() {
            if assign(revision, &causes, &mut used, &mut BTreeSet::new()) {
                continue;
            }
            if !self.timeline.ended_lease(revision).is_some_and(&may_end) {
                let found = format!("{:?}", self.timeline.events(revision));
                return Err(Violation::NoCause { revision, found });
            }
            self.report.leases_ended += 1;
        }
        self.report.unknown_never = unknown.len() - used.len();
        self.report.took_effect = used.into_keys().collect();
        Ok(())
    }
}

/// For each operation the newest revision returned before it was called.
fn seen_before(history: &[Operation<Op, Reply>]) -> Vec<i64> {
    let strict = history.iter().filter(|o| !o.op.is_serializable());
    let mut answered: Vec<(Nanos, i64)> =
        strict.filter_map(|o| o.ret.as_ref().map(|(at, reply)| (*at, reply.revision))).collect();
    answered.sort_unstable();
    // Replace each revision with the highest one that was returned by then.
    let mut newest = 0;
    for (_, revision) in &mut answered {
        newest = newest.max(*revision);
        *revision = newest;
    }
    let seen = |call: Nanos| {
        let before = answered.partition_point(|(at, _)| *at < call);
        before.checked_sub(1).and_then(|i| answered.get(i)).map_or(0, |(_, revision)| *revision)
    };
    history.iter().map(|o| seen(o.call)).collect()
}

/// One step of Kuhn's matching algorithm: finds an operation among the `causes` of `revision`. If that operation is
/// `used` by another revision, tries to find another cause for that one. Returns whether it succeeded.
fn assign(
    revision: i64,
    causes: &BTreeMap<i64, Vec<usize>>,
    used: &mut BTreeMap<usize, i64>,
    tried: &mut BTreeSet<usize>,
) -> bool {
    for cause in causes.get(&revision).into_iter().flatten() {
        if !tried.insert(*cause) {
            continue;
        }
        let rival = used.get(cause).copied();
        if rival.is_none_or(|rival| assign(rival, causes, used, tried)) {
            used.insert(*cause, revision);
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests;
