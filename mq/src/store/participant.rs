//! Lets a [`Txn`] take part in a cross-store transaction.
//!
//! The coordinator in `triune_txn::global` knows each store only through the trait `Participant`. It uses it to add
//! steps to either branch, to put them into the log entry, and to take the queue's results out of the reply.

use bytes::Bytes;
use triune_member::MemberClient;
use triune_member::api::RequestError;
use triune_member::store::{self, KeptReplies, Reply};
use triune_txn::global::{Branch, Participant};

use super::delivered::{check_capacity, default_replication_factor, delivered};
use super::{MqStore, Op, QueueReply};
use crate::{Decided, Step, Txn};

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

    fn recall(kept: &KeptReplies, _: &Bytes) -> Option<Reply> {
        kept.get::<MqStore, _>().map(|decided| Reply::of(QueueReply::Txn(decided)))
    }

    async fn before_commit(&mut self, member_client: &MemberClient) -> Result<(), RequestError> {
        self.replication_factor = default_replication_factor(member_client);
        check_capacity(member_client, self).await
    }

    async fn after_commit(reply: Reply, member_client: &MemberClient) -> Result<Reply, RequestError> {
        let decided = Self::results(reply).ok_or(RequestError::Unknown)?;
        Ok(Reply::of(QueueReply::Txn(delivered(member_client, decided).await?)))
    }
}
