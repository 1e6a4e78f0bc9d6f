//! The suite that every store must pass. It tests rules 1 to 4 of [`Engine`] on random logs.
//!
//! Two replicas apply the same log. The reference is never disturbed. The subject has another clock, gets each
//! operation through its encoding, finds the disk full, restarts from its rows and installs the reference's snapshots.
//! After every entry both must give the same responses and the same digest.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a suite for tests, which fails by panicking")]

use std::fmt::Debug;
use std::ops::Bound::Unbounded;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Index, MemStore, OrderedStore, Position, StoreBatch};
use triune_transport::Nanos;

use super::FlushOutcome;
use super::engine::{Branch, Context, Deferrable, Effect, Engine, Failure, Operation, Origin, Outcome, Setup, Step};
use crate::format::applied_state::{AppliedState, META_TABLE};
use crate::format::command::{Body, Command, Envelope, take_field};
use crate::ids::{CommandId, RequestId, Ticket};
use crate::random::Rng;

/// Tests the store `E`. `draw` makes a random operation. Together, `queries` should show all the data that those
/// operations can change.
///
/// # Panics
/// If the store breaks a rule. The message names the seed and the entry.
pub fn run<E>(draw: impl FnMut(&mut Rng) -> E::Op, queries: &[E::Query])
where
    E: Engine<Settings: Default>,
{
    run_with::<E, _>(draw, queries, |answer| answer);
}

/// Like [`run`], for a store whose responses to queries must be completed by `finish` before they can be compared.
pub fn run_with<E, V>(mut draw: impl FnMut(&mut Rng) -> E::Op, queries: &[E::Query], finish: fn(E::Reply) -> V)
where
    E: Engine<Settings: Default>,
    V: Debug + PartialEq,
{
    let observe = |replica: &mut Replica<E>| -> Vec<Deferrable<V>> {
        queries.iter().map(|query| Ok(replica.read(query.clone())?.map(finish))).collect()
    };
    let mut changes = 0;
    for seed in 0..SEEDS {
        let mut rng = Rng::new(seed);
        let mut reference = Replica::<E>::open(Arc::new(MemStore::new()), Nanos::from_secs(1));
        let mut subject = Replica::<E>::open(Arc::new(MemStore::new()), Nanos::from_secs(9_999));
        for index in (1..=ENTRIES).map(Index) {
            let mut op = draw(&mut rng);
            if E::admit(&mut op, &E::Settings::default(), &mut rng).is_err() {
                continue;
            }
            let at = format!("seed {seed}, entry {}, {op:?}", index.0);
            let command = CommandId { session: 1, seq: index.0 };
            let ticket = Some(Ticket::Command(index.0));
            let origin = Origin { index, stamp_ms: 1_000 + index.0, seed: rng.draw(), command, ticket };
            // Half of the operations are alone in their entry. The others share it with stores whose compares hold or
            // fail.
            let others_hold = [None, None, Some(true), Some(false)][rng.draw() as usize % 4];
            let decoded = round_trip(op.clone());
            assert_eq!(decoded, op, "{at}: the encoding loses something");

            let before = observe(&mut reference);
            let outcome = reference.apply(&origin, op, others_hold);
            assert_eq!(subject.apply(&origin, decoded, others_hold), outcome, "{at}: the replicas answer differently");
            let after = observe(&mut reference);
            assert!(outcome.is_ok() || after == before, "{at}: a rejected operation changed data");
            if after != before {
                changes += 1;
            }

            match rng.draw() % 12 {
                choice @ 0..=2 => {
                    let outcome = if choice < 2 { FlushOutcome::Durable } else { FlushOutcome::DiskFull };
                    subject.flush(index, outcome);
                }
                3 => subject = subject.restart(index),
                4 => subject.install(reference.snapshot(index)),
                _ => {}
            }
            assert_eq!(observe(&mut subject), observe(&mut reference), "{at}: the replicas hold different data");
            assert_eq!(subject.store.digest(), reference.store.digest(), "{at}: the digests differ");
        }
    }
    assert!(changes >= SEEDS, "the queries do not show what the operations change");
}

/// One store with its rows, driven as a group would drive it.
struct Replica<E: Engine> {
    store: E,
    rows: Arc<dyn OrderedStore>,
    /// The rows of the flushes that found the disk full.
    rejected: StoreBatch,
    now: Nanos,
}

impl<E: Engine<Settings: Default>> Replica<E> {
    fn open(rows: Arc<dyn OrderedStore>, now: Nanos) -> Self {
        let setup = Setup { group: crate::ids::FIRST_GROUP, now, election_min: Nanos::from_secs(1) };
        let store = E::new(E::load(&rows).unwrap(), &E::Settings::default(), &setup);
        Self { store, rows, rejected: StoreBatch::default(), now }
    }

    /// `others_hold` is the verdict of the other stores in the entry, or `None` if the operation is alone.
    fn apply(&mut self, origin: &Origin, op: E::Op, others_hold: Option<bool>) -> Outcome<E::Reply> {
        let mut cx = Context::new(self.now);
        let mut outcome = match others_hold {
            None => E::apply(&mut self.store, &mut cx, origin, op),
            Some(others_hold) => {
                let branch = Branch::of(E::compares_hold(&self.store, origin, &op)? && others_hold);
                E::check(&self.store, origin, &op, branch)?;
                self.store.execute(&mut cx, origin, op, branch)
            }
        };
        while matches!(outcome, Ok(Step::Paused)) {
            outcome = E::resume(&mut self.store, &mut cx);
        }
        assert!(others_hold.is_none() || matches!(outcome, Ok(Step::Done(_))), "{origin:?}: checked, but not done");
        E::turn(&mut self.store, &mut cx).unwrap();
        outcome
    }

    fn read(&mut self, query: E::Query) -> Deferrable<E::Reply> {
        let mut cx = Context::new(self.now);
        let ticket = Ticket::Call(RequestId(1));
        if let Some(answer) = self.store.read(&mut cx, ticket, query)? {
            return Ok(Some(answer));
        }
        while E::next_turn(&self.store) == Some(Nanos::ZERO) {
            E::turn(&mut self.store, &mut cx)?;
        }
        E::cancel(&mut self.store, &[ticket].into());
        let answer = cx.effects.into_iter().find_map(|effect| match effect {
            Effect::Reply(to, result) if to == ticket => Some(result),
            _ => None,
        });
        answer.transpose().map_err(Failure::Rejected)
    }

    fn flush(&mut self, upto: Index, outcome: FlushOutcome) {
        let mut batch = StoreBatch::default();
        self.store.take_rows(upto, &mut batch);
        assert!(
            batch.ops.iter().all(|(table, ..)| E::PROPERTIES.tables.contains(table)),
            "a row is outside the store's tables"
        );
        batch.ops.push(AppliedState { position: Position::new(1, upto.0), ..AppliedState::default() }.row());
        self.rejected = std::mem::take(&mut self.rejected).followed_by(batch);
        if outcome == FlushOutcome::Durable {
            self.rows.commit(std::mem::take(&mut self.rejected)).unwrap();
        }
        E::rows_done(&mut self.store, &mut Context::new(self.now), outcome);
    }

    fn restart(mut self, upto: Index) -> Self {
        self.flush(upto, FlushOutcome::Durable);
        Self::open(self.rows, self.now)
    }

    fn snapshot(&mut self, upto: Index) -> StoreBatch {
        self.flush(upto, FlushOutcome::Durable);
        let mut ops = Vec::new();
        for table in E::PROPERTIES.tables.iter().copied().chain([META_TABLE]) {
            let mut copy = |key: &[u8], row: &[u8]| {
                ops.push((table, Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(row))));
                true
            };
            self.rows.view().unwrap().scan(table, (Unbounded, Unbounded), &mut copy).unwrap();
        }
        StoreBatch { ops }
    }

    fn install(&mut self, snapshot: StoreBatch) {
        self.rows = Arc::new(MemStore::new());
        self.rejected = StoreBatch::default();
        self.rows.commit(snapshot).unwrap();
        self.store.install(&mut Context::new(self.now), E::load(&self.rows).unwrap());
    }
}

fn round_trip<O: Operation>(op: O) -> O {
    let mut body = Body::default();
    op.encode(&mut body);
    let Command { mut head, sections, .. } = Command::new(Envelope::default(), body);
    let (number, field) = take_field(&mut head).unwrap();
    let mut payload = sections.into_iter();
    let op = O::decode(number, field, &mut payload).unwrap();
    assert!(O::NUMBERS.contains(&number) && head.is_empty() && payload.next().is_none());
    op
}

const SEEDS: u64 = 10;
/// The length of each log.
pub const ENTRIES: u64 = 200;
