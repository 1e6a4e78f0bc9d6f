//! Lets the plain stores take part in a transaction. Their part runs in group 0, where a veto prevents the decision.

use std::convert::Infallible;

use triune_member::store::{Op, PlainOp, Reply};

use super::{Branch, Participant, Transaction};

impl Transaction {
    /// Adds the effects of plain stores to the success branch. Build and commit the transaction within
    /// [`PlainWrites::commit`](triune_member::store::PlainWrites::commit), which supplies `op`.
    pub fn set_plain(&mut self, op: PlainOp) {
        self.part::<PlainPart>().op = op;
    }
}

/// The stores' code has run already, so the part takes no steps.
#[derive(Debug, Default)]
struct PlainPart {
    op: PlainOp,
    no_steps: Vec<Infallible>,
}

impl Participant for PlainPart {
    type Step = Infallible;
    type Results = ();

    fn steps(&mut self, _: Branch) -> &mut Vec<Infallible> {
        &mut self.no_steps
    }

    fn into_op(self) -> Op {
        self.op.into()
    }

    fn results(_: Reply) -> Option<()> {
        Some(())
    }
}
