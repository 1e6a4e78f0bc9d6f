//! The leader's visit of a group for tiered storage.
//!
//! The log lists every object, from before its upload until after its deletion. One that no partition uses is retired,
//! and becomes garbage after a delay. A visit has four phases:
//!
//! ```text
//! prove    get the prefix's token ─▶ get the marker of a shared prefix;  if a copy is detected, log Abandon and end
//! delete   for each object of the garbage:  delete it;  then log Forget for all that are gone
//! renew    log Renew ─▶ put the new token ─▶ log Retire for the objects that are not in use ─▶ put a missing ballast
//! upload   for each topic that is due:  build the object ─▶ log Reserve ─▶ put it ─▶ log Commit
//! ```
//!
//! 1. An object is deleted only if the group owns or has inherited it, and the same visit has proved that ownership.
//! 2. Objects are retired only after the same visit has uploaded a new token, which a copy of the cluster will notice.
//! 3. An object is uploaded only after its key is reserved, and committed only after the upload has succeeded.
//! 4. A key is forgotten only after its object was deleted, or if the object belongs to an earlier prefix.
//! 5. Deletions come first, because they empty a bucket that is full. A failed one ends only their phase. Any other
//!    failed request ends the visit, so a bucket that hangs costs one timeout for all uploads.
//! 6. The exception is an upload that retiring waits for, or that marks a prefix as shared. The bucket may be full, so
//!    the visit deletes the ballast, an object that only reserves space, and starts over once.

use std::sync::LazyLock;

use bytes::Bytes;
use triune_member::api::Consistency;

use super::{Backlog, Visitor, get_token};
use crate::store::requests;
use crate::tasks::io::{Finding, TaskError, TaskIo, call_as_leader};
use crate::tier::{Keys, Op, PrefixOwnership, Renewal, Reservation, Upload, Work};

/// Runs one round of deletions and uploads in the group. Objects are deleted `delete_delay_ms` after they were retired.
pub async fn update_bucket(io: &impl TaskIo, visitor: Visitor, delete_delay_ms: u64) -> Backlog {
    let mut visit = Visit { io, visitor, delete_delay_ms, backlog: Backlog::Empty };
    if let Err(error) = visit.run().await {
        error.log("updating tiered storage");
    }
    visit.backlog
}

struct Visit<'a, Io> {
    io: &'a Io,
    visitor: Visitor,
    delete_delay_ms: u64,
    /// It counts even if a later phase fails.
    backlog: Backlog,
}

/// How an attempt at the four phases has ended.
enum Attempt {
    Finished,
    /// An essential upload failed, perhaps because the bucket is full (invariant 6).
    NeedsSpace {
        ballast_key: String,
    },
}

impl<Io: TaskIo> Visit<'_, Io> {
    async fn run(&mut self) -> Result<(), TaskError> {
        if let Attempt::NeedsSpace { ballast_key } = self.attempt().await? {
            self.io.delete_object(ballast_key).await?;
            self.attempt().await?;
        }
        Ok(())
    }

    async fn attempt(&mut self) -> Result<Attempt, TaskError> {
        let Work { ownership, is_relied_on, has_objects, uploads, needs_retire, garbage } =
            self.find_work(Consistency::Local).await?;
        let is_idle = !has_objects && uploads.is_empty();
        // `check_bucket` registers a member that is not admitted yet.
        if is_idle || !ownership.admits(&self.visitor.registration()) {
            return Ok(Attempt::Finished);
        }

        let token = get_token(self.io, &ownership).await?;
        match &token {
            Some(token) if !ownership.has_issued(token) => return self.handle_unknown_token(&ownership, token).await,
            Some(_) => {
                if self.io.get_object(ownership.shared_key(), 0..1).await?.is_some() {
                    self.abandon_shared_prefix(&ownership).await?;
                    return Ok(Attempt::Finished);
                }
                self.delete_garbage(&ownership, garbage).await?;
            }
            // The group's objects are in another bucket than this one. A volume may not be mounted.
            None if is_relied_on || (ownership.is_confirmed() && has_objects) => {
                self.io.report(Finding::WrongBucket { key: ownership.token_key() });
                return Ok(Attempt::Finished);
            }
            // The first upload failed, or it is not yet known which bucket is the right one. With a token in both, the
            // group would delete in the wrong one, and mistake the older token for that of a copy.
            None if ownership.has_tokens() => {
                self.replicate(Op::Abandon(ownership.name().into())).await?;
                return Ok(Attempt::Finished);
            }
            // The prefix is new. Uploads may begin in any bucket, because they are read back.
            None => {}
        }

        let has_newest_token = token.as_ref().is_some_and(|token| ownership.is_newest(token));
        if has_newest_token && uploads.is_empty() && !needs_retire {
            return Ok(Attempt::Finished);
        }
        let renewal = Renewal { name: ownership.name().into(), found: token, uploader: self.visitor.ordinal };
        let new_token = self.replicate(Op::Renew(renewal)).await?.ok_or(TaskError::Outdated)?;
        match self.io.put_object(ownership.token_key(), new_token.into()).await {
            // Without a new token nothing is retired, so retention could never empty a full bucket.
            Err(_) if needs_retire => return Ok(Attempt::NeedsSpace { ballast_key: ownership.ballast_key() }),
            result => result?,
        }
        if needs_retire {
            self.replicate(Op::Retire(())).await?;
        }

        // A failure ends the visit, so that no upload takes the space of the ballast.
        self.ensure_ballast(&ownership).await?;
        for upload in uploads.into_iter().rev() {
            self.upload(&ownership, upload).await?;
        }
        Ok(Attempt::Finished)
    }

    async fn find_work(&self, consistency: Consistency) -> Result<Work, TaskError> {
        let now_ms = self.io.time().ok_or(TaskError::NotLeading)?.log_ms;
        call_as_leader(self.io, requests::tier_work(now_ms, self.delete_delay_ms).with_consistency(consistency)).await
    }

    /// Marks the prefix as shared and abandons it, if `token` is that of a copy of the cluster.
    async fn handle_unknown_token(&self, ownership: &PrefixOwnership, token: &str) -> Result<Attempt, TaskError> {
        // This replica may only lag behind the leader that has issued the token.
        let current = self.find_work(Consistency::Linearizable).await?.ownership;
        if current.name() != ownership.name() || current.has_issued(token) {
            return Err(TaskError::Outdated);
        }
        if self.io.put_object(ownership.shared_key(), Bytes::from_static(SHARED_MARK)).await.is_err() {
            return Ok(Attempt::NeedsSpace { ballast_key: ownership.ballast_key() });
        }
        self.abandon_shared_prefix(ownership).await?;
        Ok(Attempt::Finished)
    }

    async fn abandon_shared_prefix(&self, ownership: &PrefixOwnership) -> Result<(), TaskError> {
        self.replicate(Op::Abandon(ownership.name().into())).await?;
        self.io.report(Finding::Copied { prefix: ownership.name().into() });
        Ok(())
    }

    /// Deletes objects up to the first failure, and removes their rows.
    async fn delete_garbage(&mut self, ownership: &PrefixOwnership, garbage: Vec<String>) -> Result<(), TaskError> {
        let listed = garbage.len();
        let mut gone = Vec::new();
        for key in garbage {
            // Another cluster may need the objects under other prefixes. They are forgotten, but not deleted.
            if ownership.may_delete(&key) && self.io.delete_object(key.clone()).await.is_err() {
                break;
            }
            gone.push(key);
        }
        if gone.is_empty() {
            return Ok(());
        }
        // The queue lists only some of the garbage, so after all of it there may be more.
        let backlog = if gone.len() == listed { Backlog::Pending } else { Backlog::Empty };
        self.replicate(Op::Forget(Keys(gone))).await?;
        self.backlog = backlog;
        Ok(())
    }

    async fn ensure_ballast(&self, ownership: &PrefixOwnership) -> Result<(), TaskError> {
        let last_byte = self.io.get_object(ownership.ballast_key(), BALLAST_BYTES - 1..BALLAST_BYTES).await?;
        if last_byte.is_none() {
            self.io.put_object(ownership.ballast_key(), BALLAST.clone()).await?;
        }
        Ok(())
    }

    async fn upload(&mut self, ownership: &PrefixOwnership, upload: Upload) -> Result<(), TaskError> {
        let prefix = format!("{}/{}/", ownership.name(), upload.topic());
        let leaves_records = upload.leaves_records();
        // There is no object if the records are not flushed yet.
        let Some((object, mut uploaded)) = self.io.run_blocking(move || upload.build()).await? else { return Ok(()) };

        let reservation = Reservation { prefix, uploader: self.visitor.ordinal };
        uploaded.key = self.replicate(Op::Reserve(reservation)).await?.ok_or(TaskError::Outdated)?;
        // After a failure the object may exist or not. It is never committed, so a later visit retires it.
        self.io.put_object(uploaded.key.clone(), object).await?;
        let is_in_use = self.replicate(Op::Commit(uploaded)).await?.is_some();
        if is_in_use && leaves_records {
            self.backlog = Backlog::Pending;
        }
        Ok(())
    }

    async fn replicate(&self, op: Op) -> Result<Option<String>, TaskError> {
        call_as_leader(self.io, requests::change_tier(op)).await
    }
}

/// The content of the object that marks a prefix as shared. Only its existence counts.
const SHARED_MARK: &[u8] = b"Two copies of a cluster have used the objects under this name. Neither deletes them.\n";

const BALLAST_BYTES: u64 = 1 << 20;
/// The content of the ballast. It is pseudorandom, because zeros take no space on a file system that compresses.
static BALLAST: LazyLock<Bytes> = LazyLock::new(|| {
    let word = |index: u64| index.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
    let words: Vec<_> = (0..BALLAST_BYTES / 8).map(word).collect();
    words.into_flattened().into()
});
