//! Invariants checked at every step, from the actions of resources and the responses to clients.
//!
//! 1. *Atomic*: all resources and clients see the same outcome.
//! 2. *Durable*: a client always gets the same outcome, and the resources apply it.
//! 3. *Exactly once*: a resource's values always equal the sum of its committed transactions, each counted once, except
//!    for those that are prepared again after a crash.
//! 4. *Terminating*: after the faults end, all sites learn the outcome, no locks remain, and either all writing
//!    participants commit or none does.
//!
//! A participant that made a heuristic decision is exempt from 1 and 4, but must report every conflict locally. Reports
//! at the coordinator are only counted, because the message may be lost.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::NodeId;
use triune_txn::commit::{Outcome, TxnId};

use super::store::{KEYS, Store, Work};

/// The source of an observed outcome.
#[expect(dead_code, reason = "only the message of a violation prints the node")]
#[derive(Clone, Copy, Debug)]
enum By {
    Client,
    Resource(NodeId),
    Report,
}

/// One transaction, from outside.
#[derive(Debug)]
struct Record {
    branches: Vec<(NodeId, Work)>,
    /// The outcome and its first source.
    fate: Option<(Outcome, By)>,
    /// The resources that have ever committed it.
    applied: BTreeSet<NodeId>,
    /// The resources that have ever rolled it back.
    undone: BTreeSet<NodeId>,
    /// The participants' heuristic outcomes.
    heuristics: BTreeMap<NodeId, Outcome>,
    /// The nodes with reported damage: at the participant, and at the coordinator.
    damage: [BTreeSet<NodeId>; 2],
    told: bool,
}

impl Record {
    /// Whether `node` rolled the branch back, lost that record in a crash, and only then got a manual decision.
    fn is_too_late(&self, node: NodeId) -> bool {
        self.heuristics.contains_key(&node) && self.undone.contains(&node)
    }
}

#[derive(Debug, Default)]
pub struct Audit {
    txns: BTreeMap<TxnId, Record>,
    /// The sum of what each resource was told to commit.
    sums: BTreeMap<NodeId, [i64; KEYS]>,
}

impl Audit {
    pub fn begun(&mut self, txn: TxnId, branches: Vec<(NodeId, Work)>) {
        let record = Record {
            branches,
            fate: None,
            applied: BTreeSet::new(),
            undone: BTreeSet::new(),
            heuristics: BTreeMap::new(),
            damage: [BTreeSet::new(), BTreeSet::new()],
            told: false,
        };
        assert!(self.txns.insert(txn, record).is_none(), "an id is given once");
    }

    /// Records an authoritative outcome of `txn`.
    fn claim(&mut self, txn: TxnId, outcome: Outcome, who: By) {
        let record = self.txns.get_mut(&txn).expect("it was begun");
        match &record.fate {
            None => record.fate = Some((outcome, who)),
            Some((known, by)) => {
                assert_eq!(
                    *known, outcome,
                    "violation: mixed outcome: {txn:?} is {known:?} at {by:?}, {outcome:?} at {who:?}"
                );
            }
        }
    }

    /// Records the outcome that a client received. Returns whether it is the first time.
    ///
    /// A fully read-only transaction is not logged, so a crash may harmlessly turn *committed* into *aborted*.
    pub fn told(&mut self, txn: TxnId, outcome: Outcome) -> bool {
        if self.txns[&txn].branches.iter().any(|(_, work)| !work.is_empty()) {
            self.claim(txn, outcome, By::Client);
        }
        let record = self.txns.get_mut(&txn).expect("it was begun");
        !std::mem::replace(&mut record.told, true)
    }

    /// Records that a resource committed or rolled back its prepared branch of `txn`.
    pub fn ended(&mut self, txn: TxnId, node: NodeId, outcome: Outcome) {
        let record = self.txns.get_mut(&txn).expect("it was begun");
        let is_excused = record.heuristics.contains_key(&node);
        if outcome == Outcome::Commit && record.applied.insert(node) {
            let work = record.branches.iter().find(|(at, _)| *at == node).map(|(_, work)| work);
            let sums = self.sums.entry(node).or_default();
            for (key, delta) in work.expect("it takes part") {
                sums[usize::from(*key)] += i64::from(*delta);
            }
        }
        if outcome == Outcome::Abort {
            record.undone.insert(node);
            let was_applied = record.applied.remove(&node);
            assert!(!was_applied || is_excused, "violation: {txn:?} is undone at {node:?} after it was carried out");
            if was_applied {
                // Resource and log lost the commit in a crash, and it was resolved otherwise before it came again.
                let work = record.branches.iter().find(|(at, _)| *at == node).map(|(_, work)| work);
                let sums = self.sums.entry(node).or_default();
                for (key, delta) in work.expect("it takes part") {
                    sums[usize::from(*key)] -= i64::from(*delta);
                }
            }
        }
        if !is_excused {
            self.claim(txn, outcome, By::Resource(node));
        }
    }

    /// A resource is told to commit what it does not hold: it must have done so before.
    pub fn ended_unheld(&self, txn: TxnId, node: NodeId) {
        let record = &self.txns[&txn];
        let writes = record.branches.iter().any(|(at, work)| *at == node && !work.is_empty());
        let is_known = !writes || record.applied.contains(&node) || record.is_too_late(node);
        assert!(is_known, "violation: {txn:?} commits at {node:?}, where nothing of it is held");
    }

    /// Compares a resource's values with its committed transactions.
    pub fn check(&self, node: NodeId, store: &Store) {
        let expected = self.sums.get(&node).copied().unwrap_or_default();
        // Its outcome was lost with the crash, and it is prepared again; the resource may have flushed some of it or
        // not. It holds those numbers until it gets the outcome, and they are compared then.
        let is_open = |key: usize| {
            let is_again = |txn: &TxnId| {
                let Record { branches, applied, .. } = &self.txns[txn];
                let mut work = branches.iter().filter(|(at, _)| *at == node).flat_map(|(_, work)| work);
                applied.contains(&node) && work.any(|(of, _)| usize::from(*of) == key)
            };
            store.list_prepared().any(|txn| is_again(&txn))
        };
        for (key, (value, expected)) in store.values.iter().zip(expected).enumerate() {
            let is_right = *value == expected || is_open(key);
            assert!(is_right, "violation: number {key} of {node:?} is {value}, the sum of its commits is {expected}");
        }
    }

    pub fn heuristic(&mut self, txn: TxnId, node: NodeId, taken: Outcome) {
        self.txns.get_mut(&txn).expect("it was begun").heuristics.insert(node, taken);
    }

    /// Damage is reported: `at_coordinator`, or at the participant itself.
    pub fn damage(&mut self, txn: TxnId, node: NodeId, decided: Outcome, at_coordinator: bool) {
        let record = self.txns.get_mut(&txn).expect("it was begun");
        assert!(record.heuristics.contains_key(&node), "violation: {txn:?} is damaged by {node:?}, which took nothing");
        record.damage[usize::from(at_coordinator)].insert(node);
        self.claim(txn, decided, By::Report);
    }

    /// The final check, after all sites have learned the outcomes.
    ///
    /// Returns the transactions, those that heuristics mixed, and how many of these the coordinator learned of.
    pub fn finish(&self, stores: &BTreeMap<NodeId, &Store>) -> (u64, u64, u64) {
        for (node, store) in stores {
            assert_eq!(store.list_prepared().next(), None, "violation: {node:?} still holds a transaction");
            self.check(*node, store);
        }
        let (mut damaged, mut heard) = (0, 0);
        for (txn, record) in &self.txns {
            let decided = record.fate.as_ref().map(|(outcome, _)| *outcome);
            for (node, work) in record.branches.iter().filter(|(_, work)| !work.is_empty()) {
                let did = if record.applied.contains(node) { Outcome::Commit } else { Outcome::Abort };
                if let Some(taken) = record.heuristics.get(node) {
                    // One that a crash took back before it was durable has changed nothing.
                    if decided.is_some_and(|decided| decided != did) {
                        assert_eq!(*taken, did, "violation: {node:?} did not do what it settled for {txn:?}");
                        damaged += 1;
                        let [here, there] = &record.damage;
                        assert!(here.contains(node), "violation: damage of {txn:?} is hidden at {node:?}: {record:?}");
                        heard += u64::from(there.contains(node));
                    }
                    continue;
                }
                let is_right = did == decided.unwrap_or(Outcome::Abort);
                assert!(is_right, "violation: {txn:?} at {node:?} of a transaction {work:?}: {did:?}, not {decided:?}");
            }
        }
        (self.txns.len() as u64, damaged, heard)
    }
}
