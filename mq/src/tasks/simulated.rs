//! Runs a background task without a runtime. The task is suspended at each I/O request, and the test decides when it
//! resumes and with what result. Dropping it simulates a crash.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use triune_member::api::{Call, RequestError, Time};
use triune_sim::{Executor, SimIo};
use triune_transport::GroupId;

use super::io::{Finding, TaskError, TaskIo};
use crate::store::QueueReply;
use crate::store::requests::QueueCall;

/// A task that makes progress only in [`Self::resume`].
pub struct SimTask<'a>(Executor<'a, TaskState, IoRequest>);

/// What a [`SimTask`] shares with its test.
#[derive(Default)]
pub struct TaskState {
    group: GroupId,
    time: Cell<Option<Time>>,
    is_follower: Cell<bool>,
    reply: Cell<Option<Result<QueueReply, RequestError>>>,
    bucket_result: Cell<Option<BucketResult>>,
    findings: RefCell<Vec<Finding>>,
}

/// What a suspended task waits for.
#[derive(Debug)]
pub enum IoRequest {
    /// The member's reply. Pass it to [`SimTask::complete_call`].
    Call(Call),
    /// The bucket's response. Pass it to [`SimTask::complete_bucket_request`].
    Bucket(BucketRequest),
    /// Blocking work, which runs when the task resumes.
    Blocking,
    /// A timer, which expires when the task resumes.
    Sleep(Duration),
}

/// A request to the bucket, beginning with the object's key.
#[derive(Debug)]
pub enum BucketRequest {
    /// See [`TaskIo::put_object`].
    Put(String, Bytes),
    /// See [`TaskIo::get_object`].
    Get(String, Range<u64>),
    /// See [`TaskIo::delete_object`].
    Delete(String),
}

/// The result of a [`BucketRequest`]. Only a `Get` returns bytes.
pub type BucketResult = Result<Option<Bytes>, TaskError>;

impl<'a> SimTask<'a> {
    /// Creates a task on a member that believes it leads `group`. The task's result is discarded.
    pub fn new<T: 'a>(group: GroupId, task: impl AsyncFnOnce(&SimIo<TaskState, IoRequest>) -> T + 'a) -> Self {
        let mut executor = Executor::new(TaskState { group, ..TaskState::default() });
        let io = Arc::clone(&executor.io);
        executor.spawn(async move { drop(task(&io).await) });
        Self(executor)
    }

    /// Moves the task to a member that does not lead the group.
    pub fn on_follower(self) -> Self {
        self.0.io.state.is_follower.set(true);
        self
    }

    /// Runs the task up to its next I/O request. Returns `None` when it ends.
    ///
    /// # Panics
    /// If the task has ended, or its last request has not been completed.
    pub fn resume(&mut self, time: Option<Time>) -> Option<IoRequest> {
        assert!(!self.0.is_empty(), "the task has ended");
        self.0.io.state.time.set(time);
        let request = self.0.poll().pop();
        assert!(request.is_some() || self.0.is_empty(), "a task awaits only its I/O");
        request
    }

    /// Sets the result of an [`IoRequest::Call`].
    pub fn complete_call(&mut self, reply: Result<QueueReply, RequestError>) {
        self.0.io.state.reply.set(Some(reply));
    }

    /// Sets the result of an [`IoRequest::Bucket`].
    pub fn complete_bucket_request(&mut self, result: BucketResult) {
        self.0.io.state.bucket_result.set(Some(result));
    }

    /// Returns what the task has reported since the last call.
    pub fn take_findings(&mut self) -> Vec<Finding> {
        self.0.io.state.findings.take()
    }
}

async fn use_bucket(io: &SimIo<TaskState, IoRequest>, request: BucketRequest) -> BucketResult {
    io.suspend(IoRequest::Bucket(request)).await;
    io.state.bucket_result.take().expect("the request is completed before the task resumes")
}

impl TaskIo for SimIo<TaskState, IoRequest> {
    fn group(&self) -> GroupId {
        self.state.group
    }

    fn time(&self) -> Option<Time> {
        self.state.time.get()
    }

    fn is_leader(&self) -> bool {
        !self.state.is_follower.get()
    }

    async fn call<T>(&self, call: QueueCall<T>) -> Result<T, RequestError> {
        let QueueCall { call, response } = call.in_group(self.state.group);
        self.suspend(IoRequest::Call(call)).await;
        self.state.reply.take().expect("the call is completed before the task resumes").map(response)
    }

    async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, TaskError> {
        self.suspend(IoRequest::Blocking).await;
        Ok(work())
    }

    async fn sleep(&self, duration: Duration) {
        self.suspend(IoRequest::Sleep(duration)).await;
    }

    async fn put_object(&self, key: String, object: Bytes) -> Result<(), TaskError> {
        use_bucket(self, BucketRequest::Put(key, object)).await.map(drop)
    }

    async fn get_object(&self, key: String, bytes: Range<u64>) -> Result<Option<Bytes>, TaskError> {
        use_bucket(self, BucketRequest::Get(key, bytes)).await
    }

    async fn delete_object(&self, key: String) -> Result<(), TaskError> {
        use_bucket(self, BucketRequest::Delete(key)).await.map(drop)
    }

    fn report(&self, finding: Finding) {
        self.state.findings.borrow_mut().push(finding);
    }
}
