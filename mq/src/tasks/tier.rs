//! The task that does the work of tiered storage in one *group*, that is one replicated log. A *visit* does the work
//! that is due, and ends. `shell.rs` starts one after the other while this member leads the group.
//!
//! An *object* in the bucket has batches of one topic. The log lists every object, from before its upload until after
//! its deletion. One that no partition uses is *retired*, and becomes *garbage* after a delay.
//!
//! The queue says what has to be done, and its module `tier` has the rules. A visit has three phases:
//!
//! ```text
//! upload   for each topic that is due:  build the object ─▶ log Reserve ─▶ put it ─▶ log Commit
//! expire   log Expire, which drops local copies and retires the objects that are not in use
//! delete   for each retired object:  delete it;  then log Forget for all that are gone
//! ```
//!
//! 1. An object is put only after its key is reserved, and committed only after its put has succeeded.
//! 2. A key is forgotten only after its object was deleted, or if the object belongs to another cluster.
//! 3. The first failed request ends its phase, so a bucket that hangs costs one timeout for all uploads.
//! 4. The later phases run after a failed upload too, because they empty a bucket that is full.

use std::collections::VecDeque;

use bytes::Bytes;
use triune_member::api::Call;
use triune_transport::GroupId;

use super::task::{Next, Now, Outcome, Task, TaskError};
use crate::store::{MqStore, Op, Query, QueueReply};
use crate::tier::{self, Keys, Upload, Uploaded, Work};

/// One round of uploads, local expiry and deletions in one group.
#[derive(Debug)]
pub struct TierVisit {
    group: GroupId,
    /// The start of the keys of this cluster's and this group's objects.
    own_prefix: String,
    /// How long a retired object stays in the bucket.
    delete_delay_ms: u64,
    /// The uploads that have not ended, with the current one first.
    uploads: VecDeque<Upload>,
    /// Whether an upload has succeeded and left records for another one.
    has_backlog: bool,
    state: State,
}

/// What the visit waits for.
#[derive(Debug)]
enum State {
    Start,
    /// The queue's work, for its uploads.
    FindingUploads,
    Uploading(UploadStage),
    /// The queue's work again, because the uploads have changed what can expire.
    FindingRest,
    /// The answer to `Expire`. The keys of the retired objects are for the next phase.
    Expiring {
        garbage: Vec<String>,
    },
    /// The deletion of `garbage[done]`.
    Deleting {
        garbage: Vec<String>,
        done: usize,
    },
    /// The answer to `Forget`. The queue lists only some of the garbage, so after all of it there may be more.
    Forgetting {
        has_deleted_all: bool,
    },
    Ended,
}

/// What the current upload waits for.
#[derive(Debug)]
enum UploadStage {
    /// [`Task::read`], which builds the object and its description. It finds none if the records are not flushed yet.
    Building(Option<(Bytes, Uploaded)>),
    Reserving(Bytes, Uploaded),
    Putting(Uploaded),
    Committing,
}

impl TierVisit {
    /// Creates a visit that deletes objects `delete_delay_ms` after they were retired.
    pub fn new(cluster_id: u64, group: GroupId, delete_delay_ms: u64) -> Self {
        Self {
            group,
            own_prefix: format!("{cluster_id:016x}/{}/", group.0),
            delete_delay_ms,
            uploads: VecDeque::new(),
            has_backlog: false,
            state: State::Start,
        }
    }

    /// Returns the next action. An error ends the visit.
    fn advance(&mut self, now: Now, outcome: Outcome) -> Result<Next, TaskError> {
        match std::mem::replace(&mut self.state, State::Ended) {
            State::Start => self.find_work(now, State::FindingUploads),
            State::FindingUploads => {
                let work = work_in(outcome)?;
                if work.uploads.is_empty() {
                    return self.expire(now, work);
                }
                self.uploads = work.uploads.into();
                self.begin_upload(now)
            }
            State::Uploading(stage) => self.continue_upload(now, stage, outcome).or_else(|error| {
                report(&error, "cannot upload records to the bucket");
                self.uploads.clear();
                self.find_work(now, State::FindingRest)
            }),
            State::FindingRest => self.expire(now, work_in(outcome)?),
            State::Expiring { garbage } => {
                key_in(outcome)?;
                self.delete_from(now, garbage, 0)
            }
            State::Deleting { garbage, done } if outcome.is_ok() => self.delete_from(now, garbage, done + 1),
            // A failed deletion ends the phase. Only the keys before it are forgotten.
            State::Deleting { garbage, done } => self.forget(now, garbage, done),
            State::Forgetting { has_deleted_all } => {
                if let Err(error) = key_in(outcome) {
                    report(&error, "cannot record that objects were deleted from the bucket");
                    return Ok(Next::Done { has_backlog: self.has_backlog });
                }
                Ok(Next::Done { has_backlog: self.has_backlog || has_deleted_all })
            }
            State::Ended => panic!("the visit has ended"),
        }
    }

    /// Asks the queue for its work, and waits for it in the state `waiting`.
    fn find_work(&mut self, now: Now, waiting: State) -> Result<Next, TaskError> {
        let query = Query::Tier { now_ms: now.known_time()?.log_ms, delete_delay_ms: self.delete_delay_ms };
        self.state = waiting;
        let linearizable = false;
        now.call_as_leader(self.group, Call::read::<MqStore>(query, linearizable))
    }

    /// Begins the first of the remaining uploads, or ends their phase.
    fn begin_upload(&mut self, now: Now) -> Result<Next, TaskError> {
        if self.uploads.is_empty() {
            return self.find_work(now, State::FindingRest);
        }
        self.state = State::Uploading(UploadStage::Building(None));
        Ok(Next::Read)
    }

    fn continue_upload(&mut self, now: Now, stage: UploadStage, outcome: Outcome) -> Result<Next, TaskError> {
        let upload = self.uploads.front().expect("an upload is listed until it ends");
        match stage {
            UploadStage::Building(built) => {
                outcome?;
                let Some((object, uploaded)) = built else { return self.end_upload(now) };
                let prefix = format!("{}{}/", self.own_prefix, upload.topic());
                self.state = State::Uploading(UploadStage::Reserving(object, uploaded));
                self.log(now, tier::Op::Reserve(prefix))
            }
            UploadStage::Reserving(object, mut uploaded) => {
                let key = key_in(outcome)?.ok_or(TaskError::Outdated)?;
                uploaded.key = key.clone();
                self.state = State::Uploading(UploadStage::Putting(uploaded));
                Ok(Next::Put { key, object })
            }
            UploadStage::Putting(uploaded) => {
                // After a failure the object may exist or not. It is never committed, so `Expire` retires it.
                outcome?;
                self.state = State::Uploading(UploadStage::Committing);
                self.log(now, tier::Op::Commit(uploaded))
            }
            UploadStage::Committing => {
                let is_in_use = key_in(outcome)?.is_some();
                if is_in_use && upload.leaves_records() {
                    self.has_backlog = true;
                }
                self.end_upload(now)
            }
        }
    }

    fn end_upload(&mut self, now: Now) -> Result<Next, TaskError> {
        self.uploads.pop_front();
        self.begin_upload(now)
    }

    fn expire(&mut self, now: Now, work: Work) -> Result<Next, TaskError> {
        if !work.needs_expire {
            return self.delete_from(now, work.garbage, 0);
        }
        self.state = State::Expiring { garbage: work.garbage };
        self.log(now, tier::Op::Expire(()))
    }

    /// Deletes the next own object in `garbage`, of which the first `done` keys are finished.
    fn delete_from(&mut self, now: Now, garbage: Vec<String>, mut done: usize) -> Result<Next, TaskError> {
        while let Some(key) = garbage.get(done) {
            // A cluster that was restored or recovered has a new ID. The objects from before belong to the old
            // cluster, which may still run, and to its backups. They are forgotten, but not deleted.
            if key.starts_with(&self.own_prefix) {
                let next = Next::Delete(key.clone());
                self.state = State::Deleting { garbage, done };
                return Ok(next);
            }
            done += 1;
        }
        self.forget(now, garbage, done)
    }

    /// Removes the rows of the first `done` keys of `garbage`.
    fn forget(&mut self, now: Now, mut garbage: Vec<String>, done: usize) -> Result<Next, TaskError> {
        if done == 0 {
            return Ok(Next::Done { has_backlog: self.has_backlog });
        }
        self.state = State::Forgetting { has_deleted_all: done == garbage.len() };
        garbage.truncate(done);
        self.log(now, tier::Op::Forget(Keys(garbage)))
    }

    fn log(&self, now: Now, op: tier::Op) -> Result<Next, TaskError> {
        now.call_as_leader(self.group, Call::write(Op::Tier(op)))
    }
}

impl Task for TierVisit {
    fn step(&mut self, now: Now, outcome: Outcome) -> Next {
        self.advance(now, outcome).unwrap_or_else(|error| {
            report(&error, "cannot update the state of tiered storage");
            self.state = State::Ended;
            Next::Done { has_backlog: false }
        })
    }

    fn read(&mut self) {
        if let (State::Uploading(UploadStage::Building(built)), Some(upload)) = (&mut self.state, self.uploads.front())
        {
            *built = upload.build();
        }
    }
}

/// Takes the work from the outcome of [`Query::Tier`].
fn work_in(outcome: Outcome) -> Result<Work, TaskError> {
    match outcome? {
        Some(QueueReply::TierWork(work)) => Ok(work),
        _ => Err(TaskError::UnexpectedReply),
    }
}

/// Takes the key from the outcome of a logged operation: a reserved key, or that of an object that is now in use.
fn key_in(outcome: Outcome) -> Result<Option<String>, TaskError> {
    match outcome? {
        Some(QueueReply::Tiered(key)) => Ok(key),
        _ => Err(TaskError::UnexpectedReply),
    }
}

/// Logs a failure. Only a refusal is a warning: the other errors are routine, or were logged where they happened.
fn report(error: &TaskError, what: &str) {
    match error {
        TaskError::Refused(reason) => tracing::warn!(%reason, "{what}; it will be retried"),
        reason => tracing::debug!(%reason, "{what}; it will be retried"),
    }
}
