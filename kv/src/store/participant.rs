//! This store's part in a transaction across stores: a [`TxnOp`] or a [`Sequence`] is a [`Participant`] of
//! `triune-txn`.

use bytes::Bytes;
use triune_member::store::{self, KeptReplies, Reply};
use triune_txn::global::{Branch, Participant};

use super::{KvReply, KvStore, Op};
use crate::mvcc::{DeleteRangeResult, KeyValue, OpResult, PutResult, RangeResult, RequestOp, TxnOp, TxnResult};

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

    fn recall(kept: &KeptReplies, _: &Bytes) -> Option<Reply> {
        let KeptTxn { revision, steps } = kept.get::<KvStore, _>()?;
        let responses = steps.into_iter().map(KeptStep::into_result).collect();
        Some(Reply::of(KvReply::Txn(TxnResult { revision, succeeded: true, responses })))
    }
}

/// The result of a [`Sequence`], as it is kept for a repeat. It lacks previous values, which only the client's member reads.
#[derive(prost::Message)]
pub(super) struct KeptTxn {
    #[prost(int64, tag = "1")]
    revision: i64,
    #[prost(message, repeated, tag = "2")]
    steps: Vec<KeptStep>,
}

/// The result of a read if it has `count`, of a deletion if it has `deleted`, and otherwise of a put.
#[derive(prost::Message)]
struct KeptStep {
    #[prost(int64, tag = "1")]
    revision: i64,
    #[prost(int64, optional, tag = "2")]
    count: Option<i64>,
    #[prost(message, repeated, tag = "3")]
    kvs: Vec<KeyValue>,
    #[prost(bool, tag = "4")]
    more: bool,
    #[prost(int64, optional, tag = "5")]
    deleted: Option<i64>,
}

impl KeptTxn {
    /// Returns `None` if a step is a nested transaction.
    pub(super) fn new(result: &TxnResult) -> Option<Self> {
        let steps = result.responses.iter().map(KeptStep::new).collect::<Option<_>>()?;
        Some(Self { revision: result.revision, steps })
    }
}

impl KeptStep {
    fn new(result: &OpResult) -> Option<Self> {
        Some(match *result {
            OpResult::Range(RangeResult { revision, ref kvs, count, more }) => {
                Self { revision, count: Some(count), kvs: kvs.clone(), more, deleted: None }
            }
            OpResult::Put(PutResult { revision, .. }) => Self { revision, ..Self::default() },
            OpResult::DeleteRange(DeleteRangeResult { revision, deleted, .. }) => {
                Self { revision, deleted: Some(deleted), ..Self::default() }
            }
            OpResult::Txn(_) => return None,
        })
    }

    fn into_result(self) -> OpResult {
        let Self { revision, count, kvs, more, deleted } = self;
        match (count, deleted) {
            (Some(count), _) => OpResult::Range(RangeResult { revision, kvs, count, more }),
            (_, Some(deleted)) => OpResult::DeleteRange(DeleteRangeResult { revision, deleted, prev_kvs: Vec::new() }),
            _ => OpResult::Put(PutResult { revision, prev_kv: None }),
        }
    }
}
