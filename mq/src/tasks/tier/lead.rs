//! The leader's visit of a group for tiered storage.
//!
//! The log lists every object, from before its upload until after its deletion. One that no partition uses is
//! *retired*, and becomes *garbage* after a delay. A visit has four phases:
//!
//! ```text
//! prove    get the prefix's token ─▶ get the mark of a shared prefix;  at a sign of a copy, log Abandon and end
//! delete   for each object of the garbage:  delete it;  then log Forget for all that are gone
//! renew    log Renew ─▶ put the new token ─▶ log Retire for the objects that are not in use ─▶ put a missing ballast
//! upload   for each topic that is due:  build the object ─▶ log Reserve ─▶ put it ─▶ log Commit
//! ```
//!
//! 1. An object is deleted only if the prefix owns or has inherited it, and the same visit has proved that prefix.
//! 2. Objects are retired only after the same visit has put a new token, which a copy of the cluster will notice.
//! 3. An object is put only after its key is reserved, and committed only after its put has succeeded.
//! 4. A key is forgotten only after its object was deleted, or if the object belongs to an earlier prefix.
//! 5. Deletions come first, because they empty a bucket that is full. A failed one ends only their phase. Any other
//!    failed request ends the visit, so a bucket that hangs costs one timeout for all uploads.
//! 6. The exception is a put that retiring waits for, or that marks a prefix as shared. The bucket may be full, so the
//!    visit deletes the *ballast*, an object that only reserves room, and starts over once.

use std::sync::LazyLock;

use bytes::Bytes;
use triune_member::api::{Call, Consistency};

use super::{Visitor, bytes_in, get_token, report, result_in, token_in, write};
use crate::store::{MqStore, Query, QueueReply};
use crate::tasks::task::{Finding, Next, Now, Outcome, Output, Task, TaskError};
use crate::tier::{Keys, Op, Renewal, Reservation, Uploaded, Work};

/// One round of deletions and uploads in one group.
#[derive(Debug)]
pub struct TierVisit {
    visitor: Visitor,
    /// How long a retired object stays in the bucket.
    delete_delay_ms: u64,
    /// What is left to do. The current upload is the last one.
    work: Work,
    /// The token that the bucket had at the start of the visit.
    token: Option<String>,
    /// Whether the visit has made progress and left work for another one.
    has_backlog: bool,
    has_deleted_ballast: bool,
    state: State,
}

/// What the visit waits for.
#[derive(Debug)]
enum State {
    Start,
    FindingWork,
    GettingToken,
    /// The work again, from a linearizable read, because the token is unknown.
    ConfirmingCopy,
    GettingSharedMark,
    PuttingSharedMark,
    Abandoning,
    /// The answer to `Abandon` for a prefix whose token is missing. The next visit founds a new one.
    Discarding,
    /// The deletion of the garbage's key at this index.
    Deleting(usize),
    /// The answer to `Forget`. The queue lists only some of the garbage, so after all of it there may be more.
    Forgetting {
        has_deleted_all: bool,
    },
    Renewing,
    PuttingToken,
    Retiring,
    DeletingBallast,
    /// The last byte of the ballast.
    GettingBallast,
    PuttingBallast,
    /// [`Task::read`], which builds the object and its description. It finds none if the records are not flushed yet.
    Building(Option<(Bytes, Uploaded)>),
    Reserving(Bytes, Uploaded),
    Putting(Uploaded),
    Committing,
    /// The shell, which reports a finding. The visit then ends.
    Reporting,
    Ended,
}

impl TierVisit {
    /// Creates a visit that deletes objects `delete_delay_ms` after they were retired.
    pub fn new(visitor: Visitor, delete_delay_ms: u64) -> Self {
        Self {
            visitor,
            delete_delay_ms,
            work: Work::default(),
            token: None,
            has_backlog: false,
            has_deleted_ballast: false,
            state: State::Start,
        }
    }

    /// Returns the next action. An error ends the visit.
    fn advance(&mut self, now: Now, outcome: Outcome) -> Result<Next, TaskError> {
        match std::mem::replace(&mut self.state, State::Ended) {
            State::Start => self.find_work(now, State::FindingWork),
            State::FindingWork => {
                self.work = work_in(outcome)?;
                let is_idle = !self.work.has_objects && self.work.uploads.is_empty();
                // The member's `CheckVisit` registers it with the prefix.
                if is_idle || !self.work.ownership.admits(&self.visitor.registration()) {
                    return Ok(self.done());
                }
                self.state = State::GettingToken;
                Ok(get_token(&self.work.ownership))
            }
            State::GettingToken => {
                self.token = token_in(outcome)?;
                self.judge_token(now)
            }
            State::ConfirmingCopy => {
                let Work { ownership, .. } = work_in(outcome)?;
                if ownership.name() != self.work.ownership.name()
                    || self.token.iter().any(|token| ownership.has_issued(token))
                {
                    return Err(TaskError::Outdated);
                }
                self.state = State::PuttingSharedMark;
                Ok(Next::Put { key: ownership.shared_key(), object: Bytes::from_static(SHARED_MARK) })
            }
            State::GettingSharedMark => match bytes_in(outcome)? {
                Some(_) => self.log(now, Op::Abandon(self.work.ownership.name().into()), State::Abandoning),
                None => self.delete_from(now, 0),
            },
            State::PuttingSharedMark if outcome.is_err() => Ok(self.make_room()),
            State::PuttingSharedMark => {
                self.log(now, Op::Abandon(self.work.ownership.name().into()), State::Abandoning)
            }
            State::Abandoning => {
                result_in(outcome)?;
                self.state = State::Reporting;
                Ok(Next::Report(Finding::Copied { prefix: self.work.ownership.name().into() }))
            }
            State::Discarding => {
                result_in(outcome)?;
                Ok(self.done())
            }
            State::Deleting(index) if outcome.is_ok() => self.delete_from(now, index + 1),
            // A failed deletion ends the phase. Only the keys before it are forgotten.
            State::Deleting(index) => self.forget(now, index),
            State::Forgetting { has_deleted_all } => {
                result_in(outcome)?;
                self.has_backlog = has_deleted_all;
                self.renew(now)
            }
            State::Renewing => {
                let token = result_in(outcome)?.ok_or(TaskError::Outdated)?;
                self.state = State::PuttingToken;
                Ok(Next::Put { key: self.work.ownership.token_key(), object: token.into() })
            }
            // Without a new token nothing is retired, so retention could never empty a full bucket.
            State::PuttingToken if outcome.is_err() && self.work.needs_retire => Ok(self.make_room()),
            State::PuttingToken => {
                outcome?;
                if self.work.needs_retire {
                    return self.log(now, Op::Retire(()), State::Retiring);
                }
                Ok(self.get_ballast())
            }
            State::Retiring => {
                result_in(outcome)?;
                Ok(self.get_ballast())
            }
            State::DeletingBallast => {
                outcome?;
                self.find_work(now, State::FindingWork)
            }
            State::GettingBallast => {
                if bytes_in(outcome)?.is_some() {
                    return Ok(self.begin_upload());
                }
                self.state = State::PuttingBallast;
                Ok(Next::Put { key: self.work.ownership.ballast_key(), object: BALLAST.clone() })
            }
            State::PuttingBallast => {
                // A failure ends the visit, so that no upload takes the room of the ballast.
                outcome?;
                Ok(self.begin_upload())
            }
            State::Building(built) => {
                outcome?;
                self.reserve(now, built)
            }
            State::Reserving(object, mut uploaded) => {
                let key = result_in(outcome)?.ok_or(TaskError::Outdated)?;
                uploaded.key = key.clone();
                self.state = State::Putting(uploaded);
                Ok(Next::Put { key, object })
            }
            State::Putting(uploaded) => {
                // After a failure the object may exist or not. It is never committed, so a later visit retires it.
                outcome?;
                self.log(now, Op::Commit(uploaded), State::Committing)
            }
            State::Committing => {
                let is_in_use = result_in(outcome)?.is_some();
                let upload = self.work.uploads.pop();
                self.has_backlog |= is_in_use && upload.is_some_and(|upload| upload.leaves_records());
                Ok(self.begin_upload())
            }
            State::Reporting => Ok(self.done()),
            State::Ended => panic!("the visit has ended"),
        }
    }

    /// Asks the queue for its work, and waits for it in the state `waiting`.
    fn find_work(&mut self, now: Now, waiting: State) -> Result<Next, TaskError> {
        let query = Query::Tier { now_ms: now.known_time()?.log_ms, delete_delay_ms: self.delete_delay_ms };
        let consistency = Consistency::linearizable_if(matches!(waiting, State::ConfirmingCopy));
        self.state = waiting;
        now.call_as_leader(self.visitor.group, Call::read_with::<MqStore>(query, consistency))
    }

    /// Decides what follows from the token that the bucket has.
    fn judge_token(&mut self, now: Now) -> Result<Next, TaskError> {
        let ownership = &self.work.ownership;
        match &self.token {
            Some(token) if ownership.has_issued(token) => {
                self.state = State::GettingSharedMark;
                Ok(Next::Get { key: ownership.shared_key(), bytes: 0..1 })
            }
            // This replica may only lag behind the leader that has issued the token.
            Some(_) => self.find_work(now, State::ConfirmingCopy),
            // The group's objects are in another bucket than this one. A volume may not be mounted.
            None if self.work.is_relied_on || (ownership.is_confirmed() && self.work.has_objects) => {
                self.state = State::Reporting;
                Ok(Next::Report(Finding::WrongBucket { key: ownership.token_key() }))
            }
            // The first put has failed, or nobody can tell yet which bucket is the right one. With a token in both, the
            // group would delete in the wrong one, and take the older token for that of a copy.
            None if ownership.has_tokens() => self.log(now, Op::Abandon(ownership.name().into()), State::Discarding),
            // The prefix is new. Uploads may begin in any bucket, because they are read back.
            None => self.renew(now),
        }
    }

    /// Deletes the next own object of the garbage, of which the first `done` keys are finished.
    fn delete_from(&mut self, now: Now, done: usize) -> Result<Next, TaskError> {
        let Work { ownership, garbage, .. } = &self.work;
        // Another cluster may need the objects of other earlier prefixes. They are forgotten, but not deleted.
        let Some((index, key)) = garbage.iter().enumerate().skip(done).find(|(_, key)| ownership.may_delete(key))
        else {
            return self.forget(now, garbage.len());
        };
        self.state = State::Deleting(index);
        Ok(Next::Delete(key.clone()))
    }

    /// Removes the rows of the first `done` keys of the garbage.
    fn forget(&mut self, now: Now, done: usize) -> Result<Next, TaskError> {
        if done == 0 {
            return self.renew(now);
        }
        let mut garbage = std::mem::take(&mut self.work.garbage);
        let has_deleted_all = done == garbage.len();
        garbage.truncate(done);
        self.log(now, Op::Forget(Keys(garbage)), State::Forgetting { has_deleted_all })
    }

    /// Asks for a new token, unless the visit changes nothing more and the bucket has the newest one.
    fn renew(&mut self, now: Now) -> Result<Next, TaskError> {
        let Work { ownership, uploads, needs_retire, .. } = &self.work;
        if uploads.is_empty() && !needs_retire && self.token.iter().any(|token| ownership.is_newest(token)) {
            return Ok(self.done());
        }
        let renewal =
            Renewal { name: ownership.name().into(), found: self.token.clone(), uploader: self.visitor.ordinal };
        self.log(now, Op::Renew(renewal), State::Renewing)
    }

    /// Deletes the ballast after a failed put, or ends the visit if that has not helped.
    fn make_room(&mut self) -> Next {
        if self.has_deleted_ballast {
            return self.done();
        }
        self.has_deleted_ballast = true;
        self.state = State::DeletingBallast;
        Next::Delete(self.work.ownership.ballast_key())
    }

    fn get_ballast(&mut self) -> Next {
        self.state = State::GettingBallast;
        Next::Get { key: self.work.ownership.ballast_key(), bytes: BALLAST_BYTES - 1..BALLAST_BYTES }
    }

    /// Begins the next upload, or ends the visit.
    fn begin_upload(&mut self) -> Next {
        if self.work.uploads.is_empty() {
            return self.done();
        }
        self.state = State::Building(None);
        Next::Read
    }

    fn reserve(&mut self, now: Now, built: Option<(Bytes, Uploaded)>) -> Result<Next, TaskError> {
        let Some((object, uploaded)) = built else {
            self.work.uploads.pop();
            return Ok(self.begin_upload());
        };
        let upload = self.work.uploads.last().expect("an upload is listed until it ends");
        let prefix = format!("{}/{}/", self.work.ownership.name(), upload.topic());
        let reservation = Reservation { prefix, uploader: self.visitor.ordinal };
        self.log(now, Op::Reserve(reservation), State::Reserving(object, uploaded))
    }

    /// Logs `op`, and waits for its result in the state `waiting`.
    fn log(&mut self, now: Now, op: Op, waiting: State) -> Result<Next, TaskError> {
        self.state = waiting;
        now.call_as_leader(self.visitor.group, write(op))
    }

    const fn done(&self) -> Next {
        Next::Done { has_backlog: self.has_backlog }
    }
}

impl Task for TierVisit {
    fn step(&mut self, now: Now, outcome: Outcome) -> Next {
        self.advance(now, outcome).unwrap_or_else(|error| {
            report(&error, "cannot do the work of tiered storage");
            self.state = State::Ended;
            self.done()
        })
    }

    fn read(&mut self) {
        if let (State::Building(built), Some(upload)) = (&mut self.state, self.work.uploads.last()) {
            *built = upload.build();
        }
    }
}

/// Takes the work from the outcome of [`Query::Tier`].
fn work_in(outcome: Outcome) -> Result<Work, TaskError> {
    match outcome? {
        Output::Reply(QueueReply::TierWork(work)) => Ok(*work),
        _ => Err(TaskError::UnexpectedReply),
    }
}

/// The content of the object that marks a prefix as shared. Only its existence counts.
const SHARED_MARK: &[u8] = b"Two copies of a cluster have used the objects under this name. Neither deletes them.\n";

const BALLAST_BYTES: u64 = 1 << 20;
/// The content of the ballast. It is pseudorandom, because zeros take no room on a file system that compresses.
static BALLAST: LazyLock<Bytes> = LazyLock::new(|| {
    let word = |index: u64| index.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
    let words: Vec<_> = (0..BALLAST_BYTES / 8).map(word).collect();
    words.into_flattened().into()
});
