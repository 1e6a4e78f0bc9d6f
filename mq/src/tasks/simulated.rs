//! Runs a background task without a runtime. The task is suspended at each I/O request, and the test decides when it
//! resumes and with what result. Dropping it simulates a crash.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use triune_member::api::{Call, RequestError, Time};
use triune_transport::GroupId;

use super::io::{Finding, TaskError, TaskIo};
use crate::store::QueueReply;
use crate::store::requests::QueueCall;

/// A task that makes progress only in [`Self::resume`].
pub struct SimTask<'a> {
    future: Pin<Box<dyn Future<Output = ()> + 'a>>,
    io: Rc<SimIo>,
}

/// The [`TaskIo`] of a [`SimTask`].
pub struct SimIo {
    group: GroupId,
    time: Cell<Option<Time>>,
    is_leader: Cell<bool>,
    request: Cell<Option<IoRequest>>,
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
    pub fn new<T: 'a>(group: GroupId, task: impl AsyncFnOnce(&SimIo) -> T + 'a) -> Self {
        let io = Rc::new(SimIo {
            group,
            time: Cell::default(),
            is_leader: Cell::new(true),
            request: Cell::default(),
            reply: Cell::default(),
            bucket_result: Cell::default(),
            findings: RefCell::default(),
        });
        let task_io = Rc::clone(&io);
        let future = Box::pin(async move {
            task(task_io.as_ref()).await;
        });
        Self { future, io }
    }

    /// Moves the task to a member that does not lead the group.
    pub fn on_follower(self) -> Self {
        self.io.is_leader.set(false);
        self
    }

    /// Runs the task up to its next I/O request. Returns `None` when it ends.
    ///
    /// # Panics
    /// If the task has ended, or its last request has not been completed.
    pub fn resume(&mut self, time: Option<Time>) -> Option<IoRequest> {
        self.io.time.set(time);
        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(()) => None,
            Poll::Pending => Some(self.io.request.take().expect("a task awaits only its I/O")),
        }
    }

    /// Sets the result of an [`IoRequest::Call`].
    pub fn complete_call(&mut self, reply: Result<QueueReply, RequestError>) {
        self.io.reply.set(Some(reply));
    }

    /// Sets the result of an [`IoRequest::Bucket`].
    pub fn complete_bucket_request(&mut self, result: BucketResult) {
        self.io.bucket_result.set(Some(result));
    }

    /// Returns what the task has reported since the last call.
    pub fn take_findings(&mut self) -> Vec<Finding> {
        self.io.findings.take()
    }
}

impl SimIo {
    /// Hands `request` to the caller of [`SimTask::resume`], and returns during the next call.
    async fn suspend(&self, request: IoRequest) {
        let mut unsent = Some(request);
        poll_fn(|_| {
            let Some(request) = unsent.take() else { return Poll::Ready(()) };
            self.request.set(Some(request));
            Poll::Pending
        })
        .await;
    }

    async fn use_bucket(&self, request: BucketRequest) -> BucketResult {
        self.suspend(IoRequest::Bucket(request)).await;
        self.bucket_result.take().expect("the request is completed before the task resumes")
    }
}

impl TaskIo for SimIo {
    fn group(&self) -> GroupId {
        self.group
    }

    fn time(&self) -> Option<Time> {
        self.time.get()
    }

    fn is_leader(&self) -> bool {
        self.is_leader.get()
    }

    async fn call<T>(&self, call: QueueCall<T>) -> Result<T, RequestError> {
        let QueueCall { call, response } = call.in_group(self.group);
        self.suspend(IoRequest::Call(call)).await;
        self.reply.take().expect("the call is completed before the task resumes").map(response)
    }

    async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, TaskError> {
        self.suspend(IoRequest::Blocking).await;
        Ok(work())
    }

    async fn sleep(&self, duration: Duration) {
        self.suspend(IoRequest::Sleep(duration)).await;
    }

    async fn put_object(&self, key: String, object: Bytes) -> Result<(), TaskError> {
        self.use_bucket(BucketRequest::Put(key, object)).await.map(drop)
    }

    async fn get_object(&self, key: String, bytes: Range<u64>) -> Result<Option<Bytes>, TaskError> {
        self.use_bucket(BucketRequest::Get(key, bytes)).await
    }

    async fn delete_object(&self, key: String) -> Result<(), TaskError> {
        self.use_bucket(BucketRequest::Delete(key)).await.map(drop)
    }

    fn report(&self, finding: Finding) {
        self.findings.borrow_mut().push(finding);
    }
}
