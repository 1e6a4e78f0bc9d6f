//! Runs one of the queue's real background tasks, in place of the server's shell.
//!
//! A worker is harsher than that shell. It tells its task that it leads, wherever it runs, as a member does that has not
//! noticed an election. It cuts pauses short, and may wait for any number of other events before it reads records or
//! uses the bucket.

use triune_member::api::{Call, Refusal, Time};
use triune_mq::store::{Op, QueueReply};
use triune_mq::testing::tasks::{Next, Now, Outcome, Output, Task, TaskError};
use triune_sim::Rng;

pub struct Worker<T> {
    task: T,
    /// The outcome of the last action, until the task takes it.
    outcome: Outcome,
    /// An action that the task has asked for, and that waits for a later turn.
    delayed: Option<Next>,
}

impl<T: Task> Worker<T> {
    pub fn new(task: T) -> Self {
        Self { task, outcome: Ok(Output::None), delayed: None }
    }

    /// Runs the task up to its next call, use of the bucket, or end. Returns `None` if it has to wait for another turn.
    pub fn advance(&mut self, time: Option<Time>, rng: &mut Rng) -> Option<Next> {
        // A task that knows no time does nothing but pause.
        for _ in 0..STEPS_PER_TURN_MAX {
            let next = match self.delayed.take() {
                Some(next) => next,
                None => self
                    .task
                    .step(Now { time, is_leader: true }, std::mem::replace(&mut self.outcome, Ok(Output::None))),
            };
            match next {
                Next::Read | Next::Put { .. } | Next::Get { .. } | Next::Delete(_) if rng.below(4) == 0 => {
                    self.delayed = Some(next);
                    return None;
                }
                Next::Read => self.task.read(),
                Next::Pause(_) => {}
                next => return Some(next),
            }
        }
        None
    }

    /// Keeps the answer to the task's call for its next step.
    pub fn answered(&mut self, answer: Result<QueueReply, Refusal>) {
        self.outcome = answer.map(Output::Reply).map_err(TaskError::Refused);
    }

    /// Keeps the outcome of the task's request to the bucket for its next step.
    pub fn bucket_answered(&mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

/// The queue's operation in `call`, unless the call is a read.
pub fn op_in(call: &Call) -> Option<&Op> {
    let Call::Write { ops, .. } = call else { return None };
    ops.as_slice().first()?.get()
}

const STEPS_PER_TURN_MAX: usize = 16;
