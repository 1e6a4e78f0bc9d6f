//! Checks recorded watch responses against the nine guarantees that etcd tests. A tenth check requires a finished watch
//! to be complete.
//!
//! | guarantee | says |
//! |---|---|
//! | ordered | revisions never decrease |
//! | unique | no event is delivered twice |
//! | atomic | one revision is one response (fragments of it count as one) |
//! | bookmarkable | after progress to R no event ≤ R is delivered |
//! | reliable | between two delivered events, none is missing |
//! | resumable | the first event is the first from the start revision on |
//! | prev-kv | the previous pair matches the history |
//! | is-create | an event creates its key if, and only if, history did not have it |
//! | filter | only matching events are delivered |

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::mvcc::op::{KeyValue, Revision};
use crate::mvcc::outcome::{Event, EventKind};
use crate::mvcc::watch::{WatchCreate, WatchResponse};

/// All events since the store was empty, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    events: Vec<Past>,
    live: BTreeMap<Bytes, KeyValue>,
}

#[derive(Clone, Debug)]
struct Past {
    /// Includes the pair from before the whole revision.
    event: Event,
    /// Whether the key existed, including earlier changes in the same revision.
    existed: bool,
}

/// The responses of one watch in order, including its stream's progress messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Recorded {
    /// The request that created the watch.
    pub watch_request: WatchCreate,
    /// The current revision when it was created.
    pub created_at: Revision,
    /// In order of arrival.
    pub responses: Vec<WatchResponse>,
}

/// Facts about the run that the record does not contain.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Known {
    /// The highest compaction of the run. Previous pairs below it may be missing.
    pub compacted: Revision,
    /// All events up to this revision must have arrived, unless the watch was cancelled. 0 disables the check.
    pub complete_to: Revision,
}

/// A broken guarantee. Each names the revision it was seen at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Violation {
    /// An event of an older revision followed.
    #[error("not ordered at revision {0}")]
    Ordered(Revision),
    /// An event was delivered twice.
    #[error("not unique at revision {0}")]
    Unique(Revision),
    /// A revision was split over responses.
    #[error("not atomic at revision {0}")]
    Atomic(Revision),
    /// An event followed the progress that covered it.
    #[error("not bookmarkable at revision {0}")]
    Bookmarkable(Revision),
    /// An event is missing between two delivered ones, or differs from the history.
    #[error("not reliable at revision {0}")]
    Reliable(Revision),
    /// The watch did not start with its first matching event.
    #[error("not resumable at revision {0}")]
    Resumable(Revision),
    /// The previous pair is wrong or missing.
    #[error("wrong previous pair at revision {0}")]
    PrevKv(Revision),
    /// The event reports a creation as an update, or the reverse.
    #[error("wrong about creation at revision {0}")]
    IsCreate(Revision),
    /// The event does not match the watch.
    #[error("unexpected event at revision {0}")]
    Filter(Revision),
    /// An event up to the end is missing.
    #[error("incomplete from revision {0} on")]
    Complete(Revision),
    /// The watch was cancelled as compacted although its history was available.
    #[error("cancelled for the compaction at {0} without need")]
    Compacted(Revision),
}

impl History {
    /// The empty store.
    #[must_use]
    pub(super) fn new() -> Self {
        Self::default()
    }

    /// Adds the events of one revision.
    pub(super) fn push(&mut self, events: &[Event]) {
        let before: Vec<_> = events.iter().map(|event| self.live.get(&event.kv.key).cloned()).collect();
        for (event, prev_kv) in events.iter().zip(before) {
            let old = match event.kind {
                EventKind::Put => self.live.insert(event.kv.key.clone(), event.kv.clone()),
                EventKind::Delete => self.live.remove(&event.kv.key),
            };
            self.events.push(Past { event: Event { prev_kv, ..event.clone() }, existed: old.is_some() });
        }
    }

    /// Checks one record.
    ///
    /// # Errors
    /// The first violation found.
    pub(super) fn check(&self, record: &Recorded, known: Known) -> Result<(), Violation> {
        check_order(record)?;
        self.check_unique(record)?;
        check_atomic(record)?;
        check_bookmarkable(record)?;
        self.check_events(record, known)
    }

    /// A transaction can delete a key twice, so duplicates are counted against the history.
    fn check_unique(&self, record: &Recorded) -> Result<(), Violation> {
        let mut seen: BTreeMap<(Revision, &Bytes, bool), usize> = BTreeMap::new();
        for event in came(record) {
            let revision = event.kv.mod_revision;
            let times = seen.entry((revision, &event.kv.key, event.kind == EventKind::Put)).or_default();
            *times += 1;
            let from = self.events.partition_point(|past| past.event.kv.mod_revision < revision);
            let of_revision = self.events.iter().skip(from).take_while(|past| past.event.kv.mod_revision == revision);
            let same = |past: &&Past| past.event.kv.key == event.kv.key && past.event.kind == event.kind;
            if *times > of_revision.filter(same).count().max(1) {
                return Err(Violation::Unique(revision));
            }
        }
        Ok(())
    }

    /// Compares delivered and expected events: filter, reliable, resumable, prev-kv, is-create, complete.
    fn check_events(&self, record: &Recorded, known: Known) -> Result<(), Violation> {
        let start = match record.watch_request.start_revision {
            0 => record.created_at + 1,
            start => start,
        };
        let mut due =
            self.events.iter().filter(|past| past.event.kv.mod_revision >= start && wanted(record, &past.event));
        let mut last = start - 1;
        for (position, event) in came(record).enumerate() {
            let first = position == 0;
            let revision = event.kv.mod_revision;
            if !wanted(record, event) || revision < start {
                return Err(Violation::Filter(revision));
            }
            let Some(expected) = due.next() else { return Err(Violation::Reliable(revision)) };
            if (event.kind, &event.kv) != (expected.event.kind, &expected.event.kv) {
                let missing = expected.event.kv.mod_revision;
                return Err(if first { Violation::Resumable(missing) } else { Violation::Reliable(missing) });
            }
            check_one(record, event, expected, known)?;
            last = revision;
        }
        let canceled = record.responses.iter().find(|response| response.canceled.is_some());
        if let Some(canceled) = canceled {
            // The next revision it needed is at most one past the last delivered one.
            let needless = canceled.compact_revision != 0 && canceled.compact_revision <= last + 1;
            return if needless { Err(Violation::Compacted(canceled.compact_revision)) } else { Ok(()) };
        }
        match due.next() {
            Some(missing) if missing.event.kv.mod_revision <= known.complete_to => {
                Err(Violation::Complete(missing.event.kv.mod_revision))
            }
            _ => Ok(()),
        }
    }
}

/// Checks what one event says about the state before it.
fn check_one(record: &Recorded, event: &Event, expected: &Past, known: Known) -> Result<(), Violation> {
    let revision = event.kv.mod_revision;
    if event.is_create() != (event.kind == EventKind::Put && !expected.existed) {
        return Err(Violation::IsCreate(revision));
    }
    let before = expected.event.prev_kv.as_ref();
    // A key created in this revision has no previous pair.
    let may_miss = revision - 1 < known.compacted || event.is_create();
    let right = match &event.prev_kv {
        Some(prev) => record.watch_request.prev_kv && Some(prev) == before,
        None => !record.watch_request.prev_kv || before.is_none() || may_miss,
    };
    if right { Ok(()) } else { Err(Violation::PrevKv(revision)) }
}

/// The events that the watch received, in order.
fn came(record: &Recorded) -> impl Iterator<Item = &Event> {
    record.responses.iter().flat_map(|response| response.events.iter())
}

fn wanted(record: &Recorded, event: &Event) -> bool {
    let watch_request = &record.watch_request;
    let from: &[u8] = if watch_request.key.is_empty() { b"\0" } else { &watch_request.key };
    let key = &*event.kv.key;
    let inside = match &*watch_request.range_end {
        [] => key == from,
        [0] => key >= from,
        end => from <= key && key < end,
    };
    let rejected = match event.kind {
        EventKind::Put => watch_request.no_put,
        EventKind::Delete => watch_request.no_delete,
    };
    inside && !rejected
}

fn check_order(record: &Recorded) -> Result<(), Violation> {
    let mut last = 0;
    for event in came(record) {
        let revision = event.kv.mod_revision;
        if revision < last {
            return Err(Violation::Ordered(revision));
        }
        last = revision;
    }
    Ok(())
}

fn check_atomic(record: &Recorded) -> Result<(), Violation> {
    let mut last = 0;
    let mut fragments = false;
    for response in record.responses.iter().filter(|response| !response.events.is_empty()) {
        let first = response.events.first().map_or(0, |event| event.kv.mod_revision);
        if first == last && !fragments {
            return Err(Violation::Atomic(first));
        }
        if response.fragment && !record.watch_request.fragment {
            return Err(Violation::Atomic(first));
        }
        last = response.events.last().map_or(0, |event| event.kv.mod_revision);
        fragments = response.fragment;
    }
    Ok(())
}

fn check_bookmarkable(record: &Recorded) -> Result<(), Violation> {
    let mut bookmark = 0;
    for response in &record.responses {
        if let Some(event) = response.events.iter().find(|event| event.kv.mod_revision <= bookmark) {
            return Err(Violation::Bookmarkable(event.kv.mod_revision));
        }
        if response.is_progress() {
            bookmark = response.revision;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::outcome::Events;

    fn put(key: &'static str, revision: Revision, create_revision: Revision) -> Event {
        let key = Bytes::from_static(key.as_bytes());
        let kv = KeyValue { key, mod_revision: revision, create_revision, version: 1, ..KeyValue::default() };
        Event { kind: EventKind::Put, kv, prev_kv: None }
    }

    fn response(revision: Revision, events: &[Event]) -> WatchResponse {
        WatchResponse {
            watch_id: 0,
            revision,
            created: false,
            canceled: None,
            compact_revision: 0,
            fragment: false,
            events: Events::from(events),
        }
    }

    fn check(responses: &[WatchResponse], expected: Result<(), Violation>) {
        let mut history = History::new();
        history.push(&[put("a", 2, 2)]);
        history.push(&[put("a", 3, 2), put("b", 3, 3)]);
        history.push(&[put("a", 4, 2)]);
        history.push(&[put("x", 5, 5)]);
        let watch_request = WatchCreate {
            key: Bytes::from_static(b"a"),
            range_end: Bytes::from_static(b"c"),
            start_revision: 2,
            ..WatchCreate::default()
        };
        let record = Recorded { watch_request, created_at: 1, responses: responses.to_vec() };
        assert_eq!(history.check(&record, Known { compacted: -1, complete_to: 5 }), expected);
    }

    #[test]
    fn a_violation_of_each_guarantee_is_detected() {
        let two = response(2, &[put("a", 2, 2)]);
        let four = response(4, &[put("a", 4, 2)]);
        let three = response(3, &[put("a", 3, 2), put("b", 3, 3)]);
        let good = [two.clone(), three.clone(), response(3, &[]), four.clone(), response(5, &[])];
        check(&good, Ok(()));
        check(&[three.clone(), two.clone()], Err(Violation::Ordered(2)));
        check(&[two.clone(), two.clone()], Err(Violation::Unique(2)));
        let halves = [response(3, &[put("a", 3, 2)]), response(3, &[put("b", 3, 3)])];
        check(&[&[two.clone()][..], &halves].concat(), Err(Violation::Atomic(3)));
        check(&[two.clone(), response(3, &[]), three.clone()], Err(Violation::Bookmarkable(3)));
        check(&[two.clone(), four.clone()], Err(Violation::Reliable(3)));
        check(&[three.clone(), four.clone()], Err(Violation::Resumable(2)));
        check(&[two.clone(), three.clone(), response(4, &[put("x", 5, 5)])], Err(Violation::Filter(5)));
        check(&[two.clone(), three.clone()], Err(Violation::Complete(4)));
        let prev = Event { prev_kv: Some(put("a", 2, 2).kv), ..put("a", 3, 2) };
        check(&[two.clone(), response(3, &[prev, put("b", 3, 3)])], Err(Violation::PrevKv(3)));
        let mut canceled = response(5, &[]);
        canceled.canceled = Some(crate::mvcc::CancelReason::Compacted);
        canceled.compact_revision = 3;
        check(&[two.clone(), canceled.clone()], Err(Violation::Compacted(3)));
        canceled.compact_revision = 4;
        check(&[two, canceled], Ok(()));
    }

    #[test]
    fn a_false_creation_is_seen() {
        let mut history = History::new();
        // This history is inconsistent: the second put claims to create an existing key.
        history.push(&[put("a", 2, 2)]);
        history.push(&[put("a", 3, 3)]);
        let watch_request = WatchCreate { key: Bytes::from_static(b"a"), start_revision: 2, ..WatchCreate::default() };
        let responses = vec![response(2, &[put("a", 2, 2)]), response(3, &[put("a", 3, 3)])];
        let record = Recorded { watch_request, created_at: 1, responses };
        assert_eq!(history.check(&record, Known::default()), Err(Violation::IsCreate(3)));
    }
}
