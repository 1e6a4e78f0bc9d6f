//! Works out a group's vote on a transaction: which branches cannot run, and what the success branch will return.

use bytes::Bytes;
use triune_member::api::RequestError;
use triune_member::store::KeptReplies;
use triune_txn::global::Branch;

use super::participant::encode_results;
use super::rejection;
use crate::store::durable::{Durable, Stamp};
use crate::store::txn::{Rehearsal, Txn, TxnError};

/// A prepare that is being applied. Its rehearsals can be too long for a turn.
#[derive(Debug)]
pub(super) struct Ballot {
    pub(super) txn: Txn,
    pub(super) compares_hold: bool,
    pub(super) stamp: Stamp,
    pub(super) vetoes: Vec<(Branch, RequestError)>,
    pub(super) results: Option<Bytes>,
}

impl Ballot {
    pub(super) const fn new(txn: Txn, compares_hold: bool, stamp: Stamp) -> Self {
        Self { txn, compares_hold, stamp, vetoes: Vec::new(), results: None }
    }

    /// Estimates [`Self::fill_in`].
    pub(super) fn cost(&self, durable: &Durable) -> u64 {
        let rehearsals = [true, false].into_iter().filter_map(|succeeded| Rehearsal::of(&self.txn, succeeded));
        rehearsals.map(|it| it.work(durable, self.stamp.now_ms)).fold(0, u64::saturating_add).saturating_mul(2)
    }

    /// Finds the branches that cannot run, and the results of the success branch.
    pub(super) fn fill_in(&mut self, durable: &mut Durable) {
        let Self { txn, stamp, vetoes, results, .. } = self;
        let checks = [true, false].map(|succeeded| (succeeded, durable.check(txn, succeeded, stamp.now_ms)));
        // Keys that have expired are removed now, so that the commit cannot find a value that the vote has not seen.
        durable.expire_before_vote(txn.keys(), *stamp);

        for (succeeded, check) in checks {
            let outcome = match (check, Rehearsal::of(txn, succeeded)) {
                (Err(error), _) => Err(explained(error, txn)),
                (Ok(()), Some(rehearsal)) => rehearsal.run(durable, txn, *stamp).map(Some).map_err(RequestError::from),
                (Ok(()), None) => Ok(txn.known_results(succeeded)),
            };
            match outcome {
                Ok(Some(known)) if succeeded => *results = encode_results(&known, KeptReplies::BYTES_MAX),
                Ok(_) => {}
                Err(error) => vetoes.push((Branch::of(succeeded), error)),
            }
        }
    }
}

/// Like [`rejection`], but it quotes the error of a script.
pub(super) fn explained(error: TxnError, txn: &Txn) -> RequestError {
    match (error, txn.script_failure()) {
        (TxnError::ScriptFailed, Some(failure)) => RequestError::Invalid(format!("{error}: {failure}").into()),
        _ => rejection(error),
    }
}
