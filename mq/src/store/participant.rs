//! Lets a [`Txn`] take part in a cross-store transaction.
//!
//! The coordinator in `triune_txn::global` knows each store only through the trait `Participant`. It uses it to add
//! steps to either branch, to put them into the log entry, and to take the queue's results out of the reply.

use triune_member::store::{self, Reply};
use triune_txn::global::{Branch, Participant};

use super::{Op, QueueReply};
use crate::{Decided, Step, Txn};

/// Pass the transaction to [`check_capacity`](super::check_capacity) first, and the results to
/// [`delivered`](super::delivered()).
impl Participant for Txn {
    type Step = Step;
    type Results = Decided;

    fn steps(&mut self, branch: Branch) -> &mut Vec<Step> {
        match branch {
            Branch::Success => &mut self.success,
            Branch::Failure => &mut self.failure,
        }
    }

    fn into_op(self) -> store::Op {
        Op::Txn(self).into()
    }

    fn results(reply: Reply) -> Option<Self::Results> {
        if let QueueReply::Txn(results) = reply.downcast()? { Some(results) } else { None }
    }
}
