//! A member's visit of a group, in which it checks the bucket. It runs on followers too, because only another member
//! can tell whether an upload has reached the bucket that all of them share.
//!
//! ```text
//! register    log Register, if the group does not know this member's directory or doubts another's
//! inherit     log Withdraw for the objects of earlier prefixes whose local copies are due for deletion
//! locate      get the prefix's token, to learn whether this member sees the group's bucket ─▶ log Confirm, once
//! read back   for each range that is due:  get it ─▶ verify it ─▶ log Release
//! audit       for a lost object and the next few:  get its last byte
//! ```
//!
//! 1. `Release` directly follows the read that it rests on, and that read bypasses the cache.
//! 2. A lost object is withdrawn only by a member that finds the newest token. If the members see different buckets,
//!    the same records would otherwise be uploaded again and again.
//! 3. The audit continues after a loss. It remembers one lost object, so every visit reports that one until it is back
//!    or no longer in use.

use super::{Backlog, Visitor, get_token};
use crate::store::requests::{self, QueueRead};
use crate::tasks::io::{Finding, TaskError, TaskIo};
use crate::tier::{Audit, CheckQuery, Checks, Keys, Op, ReadBack};

/// Runs one round of checks in the group, and advances `audit` if there is one.
pub async fn check_bucket(io: &impl TaskIo, visitor: Visitor, audit: Option<&mut Audit>) -> Backlog {
    try_check_bucket(io, visitor, audit).await.unwrap_or_else(|error| {
        error.log("checking the bucket");
        Backlog::Empty
    })
}

async fn try_check_bucket(
    io: &impl TaskIo,
    visitor: Visitor,
    mut audit: Option<&mut Audit>,
) -> Result<Backlog, TaskError> {
    let Some(checks) = register(io, visitor, audit.as_deref()).await? else { return Ok(Backlog::Empty) };
    let Checks { ownership, expects_token, inherited, read_backs, audits, recheck, irreparable } = *checks;
    // The member's directory has changed, and no other member has vouched for it yet.
    if !ownership.admits(&visitor.registration()) {
        return Ok(Backlog::Empty);
    }
    if !inherited.0.is_empty() {
        io.call(requests::change_tier(Op::Withdraw(inherited))).await?;
    }

    if let Some(audit) = &mut audit {
        if audits.is_empty() {
            // The audit has passed the last key, and begins again.
            audit.from.clear();
        }
        if recheck.is_none() {
            // The lost object is no longer in use.
            audit.lost = None;
        }
    }
    let awaits_confirmation = ownership.awaits_confirmation(visitor.reader());
    if read_backs.is_empty() && recheck.is_none() && audits.is_empty() && !awaits_confirmation {
        return Ok(Backlog::Empty);
    }

    let token = get_token(io, &ownership).await?;
    match &token {
        None if expects_token => {
            io.report(Finding::WrongBucket { key: ownership.token_key() });
            return Ok(Backlog::Empty);
        }
        Some(token) if !ownership.has_issued(token) => {
            check_unknown_token(io, visitor, ownership.token_key(), token).await?;
            return Ok(Backlog::Empty);
        }
        Some(_) if awaits_confirmation => {
            io.call(requests::change_tier(Op::Confirm(ownership.name().into()))).await?;
        }
        _ => {}
    }

    let sees_newest_token = token.is_some_and(|token| ownership.is_newest(&token));
    let checker = ObjectChecker { io, sees_newest_token, irreparable };
    let backlog = checker.release_local_copies(read_backs).await?;
    if let Some(audit) = audit {
        if let Some((key, len)) = recheck {
            checker.recheck(audit, key, len).await?;
        }
        for (key, len) in audits {
            checker.audit(audit, key, len).await?;
        }
    }
    Ok(backlog)
}

/// Registers the member if necessary, and returns its checks. Returns `None` if the group does not use the bucket, or
/// the cluster turns out to be a copy.
async fn register(io: &impl TaskIo, visitor: Visitor, audit: Option<&Audit>) -> Result<Option<Box<Checks>>, TaskError> {
    let Some(checks) = io.call(query_checks(io, visitor, audit)?.local()).await? else { return Ok(None) };
    let registration = visitor.registration();
    if !checks.ownership.awaits(&registration) {
        return Ok(Some(checks));
    }
    if let Some(prefix) = io.call(requests::change_tier(Op::Register(registration))).await? {
        io.report(Finding::Copied { prefix });
        return Ok(None);
    }
    Ok(io.call(query_checks(io, visitor, audit)?.local()).await?)
}

/// Handles a token that this replica does not know. Either the replica lags, or the leader uses another bucket.
async fn check_unknown_token(io: &impl TaskIo, visitor: Visitor, key: String, token: &str) -> Result<(), TaskError> {
    // The leader's own visit follows, and decides whether the cluster was copied.
    if io.is_leader() {
        return Ok(());
    }
    let current = io.call(query_checks(io, visitor, None)?.linearizable()).await?;
    if current.is_some_and(|checks| checks.ownership.token_key() == key && !checks.ownership.has_issued(token)) {
        io.report(Finding::WrongBucket { key });
    }
    Ok(())
}

fn query_checks(
    io: &impl TaskIo,
    visitor: Visitor,
    audit: Option<&Audit>,
) -> Result<QueueRead<Option<Box<Checks>>>, TaskError> {
    let now_ms = io.time().ok_or(TaskError::NotLeading)?.log_ms;
    Ok(requests::tier_checks(CheckQuery { now_ms, reader: visitor.reader(), audit: audit.cloned() }))
}

/// Checks single objects, once the token has shown that the member sees the right bucket.
struct ObjectChecker<'a, Io> {
    io: &'a Io,
    /// Whether this member's bucket has the token that the leader uploaded last.
    sees_newest_token: bool,
    /// A lost object that is not worth withdrawing, because none of its records are local.
    irreparable: Option<String>,
}

impl<Io: TaskIo> ObjectChecker<'_, Io> {
    /// Downloads and verifies each range, and releases its local copy. After a release, the next ranges may be due.
    async fn release_local_copies(&self, read_backs: Vec<ReadBack>) -> Result<Backlog, TaskError> {
        let mut backlog = Backlog::Empty;
        for read_back in read_backs {
            let key = read_back.key.clone();
            let verified = match self.io.get_object(key.clone(), read_back.bytes.clone()).await? {
                Some(bytes) => self.io.run_blocking(move || read_back.verify(&bytes)).await?,
                None => None,
            };
            let Some(verified) = verified else {
                self.handle_loss(key).await?;
                // Withdrawing an object takes later extents with it, so the other ranges may be out of date.
                break;
            };
            if self.io.call(requests::change_tier(Op::Release(verified))).await?.is_none() {
                // Another member has been faster. It gets the rest too, so that each byte is downloaded once.
                return Ok(Backlog::Empty);
            }
            backlog = Backlog::Pending;
        }
        Ok(backlog)
    }

    /// Checks whether the object that an earlier visit found lost is back.
    async fn recheck(&self, audit: &mut Audit, key: String, len: u64) -> Result<(), TaskError> {
        if !self.has_last_byte(&key, len).await? {
            return self.handle_loss(key).await;
        }
        audit.lost = None;
        Ok(())
    }

    async fn audit(&self, audit: &mut Audit, key: String, len: u64) -> Result<(), TaskError> {
        let exists = self.has_last_byte(&key, len).await?;
        // This is the lowest key after it.
        audit.from = format!("{key}\0");
        if exists {
            return Ok(());
        }
        if audit.lost.is_none() {
            audit.lost = Some(key.clone());
        }
        self.handle_loss(key).await
    }

    async fn has_last_byte(&self, key: &str, len: u64) -> Result<bool, TaskError> {
        Ok(self.io.get_object(key.into(), len.saturating_sub(1)..len).await?.is_some())
    }

    /// Reports a lost object, and withdraws it so that its records are uploaded again.
    async fn handle_loss(&self, key: String) -> Result<(), TaskError> {
        self.io.report(Finding::Lost { key: key.clone() });
        if self.sees_newest_token && self.irreparable.as_ref() != Some(&key) {
            self.io.call(requests::change_tier(Op::Withdraw(Keys(vec![key])))).await?;
        }
        Ok(())
    }
}
