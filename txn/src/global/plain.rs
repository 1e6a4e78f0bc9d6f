//! Lets every plain store take part in a transaction. Its part runs in group 0, where its veto prevents the decision.

use triune_member::store::{Op, PlainOp, PlainReply, PlainStore, PlainWrite, Reply};

use super::{Branch, Participant};

impl<S: PlainStore> Participant for PlainOp<S> {
    type Step = PlainWrite<S>;
    type Results = Vec<S::Reply>;

    fn steps(&mut self, branch: Branch) -> &mut Vec<PlainWrite<S>> {
        match branch {
            Branch::Success => &mut self.success,
            Branch::Failure => &mut self.failure,
        }
    }

    fn into_op(self) -> Op {
        self.into()
    }

    fn results(reply: Reply) -> Option<Self::Results> {
        reply.downcast::<PlainReply<S::Reply>>().map(|replies| replies.0)
    }
}
