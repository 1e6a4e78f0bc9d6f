//! This store's part in a transaction across stores: a [`TxnOp`] or a [`Sequence`] is a [`Participant`] of
//! `triune-txn`.

use triune_member::store::{self, Reply};
use triune_txn::global::{Branch, Participant};

use super::{KvReply, Op};
use crate::mvcc::{RequestOp, TxnOp, TxnResult};

impl Participant for TxnOp {
    type Step = RequestOp;
    type Results = TxnResult;

    fn steps(&mut self, branch: Branch) -> &mut Vec<RequestOp> {
        match branch {
            Branch::Success => &mut self.success,
            Branch::Failure => &mut self.failure,
        }
    }

    fn into_op(self) -> store::Op {
        Op::Txn(self).into()
    }

    fn results(reply: Reply) -> Option<Self::Results> {
        if let KvReply::Txn(results) = reply.downcast()? { Some(results) } else { None }
    }
}

/// A part without etcd's rules on its steps: it may have any number of them, and write a key several times. It becomes
/// an [`Op::Sequence`].
#[derive(Debug, Default)]
pub struct Sequence(pub TxnOp);

impl Participant for Sequence {
    type Step = RequestOp;
    type Results = TxnResult;

    fn steps(&mut self, branch: Branch) -> &mut Vec<RequestOp> {
        self.0.steps(branch)
    }

    fn into_op(self) -> store::Op {
        Op::Sequence(self.0).into()
    }

    fn results(reply: Reply) -> Option<Self::Results> {
        TxnOp::results(reply)
    }
}
