//! Runs one of the queue's real background tasks, in place of the server's shell.
//!
//! A worker is harsher than that shell. It tells its task that it leads, wherever it runs, as a member does that has not
//! noticed an election. It cuts pauses short, and may wait for any number of other events before it reads records or
//! uses the bucket.

use triune_member::api::{Call, Time};
use triune_mq::internal::store::Op;
use triune_mq::testing::tasks::{BucketRequest, IoRequest, SimTask};
use triune_sim::Rng;

pub struct Worker {
    pub task: SimTask<'static>,
    /// A request of the task that waits for a later turn.
    delayed: Option<IoRequest>,
}

/// Where a task has stopped.
#[derive(Debug)]
pub enum Stop {
    Call(Call),
    Bucket(BucketRequest),
    Ended,
}

impl Worker {
    pub fn new(task: SimTask<'static>) -> Self {
        Self { task, delayed: None }
    }

    /// Runs the task up to its next call, use of the bucket, or end. Returns `None` if it has to wait for another turn.
    pub fn advance(&mut self, time: Option<Time>, rng: &mut Rng) -> Option<Stop> {
        // A task that does not know the time yet does nothing but sleep.
        for _ in 0..STEPS_PER_TURN_MAX {
            let Some(request) = self.delayed.take().or_else(|| self.task.resume(time)) else {
                return Some(Stop::Ended);
            };
            match request {
                IoRequest::Blocking | IoRequest::Bucket(_) if rng.below(4) == 0 => {
                    self.delayed = Some(request);
                    return None;
                }
                IoRequest::Blocking | IoRequest::Sleep(_) => {}
                IoRequest::Bucket(request) => return Some(Stop::Bucket(request)),
                IoRequest::Call(call) => return Some(Stop::Call(call)),
            }
        }
        None
    }
}

/// The queue's operation in `call`, unless the call is a read.
pub fn op_in(call: &Call) -> Option<&Op> {
    let Call::Write { ops, .. } = call else { return None };
    ops.as_slice().first()?.get()
}

const STEPS_PER_TURN_MAX: usize = 16;
