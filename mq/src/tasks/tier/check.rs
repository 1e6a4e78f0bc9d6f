//! A member's visit of a group, in which it checks the bucket. It runs on followers too, because only another member
//! can tell whether an upload has reached the bucket that all of them share.
//!
//! ```text
//! register    log Register, if the prefix does not know this member's directory or doubts another's
//! inherit     log Withdraw for the objects of earlier prefixes whose local copies are due to go
//! look        get the prefix's token, to learn whether this member sees the group's bucket ─▶ log Confirm, once
//! read back   for each range that is due:  get it ─▶ verify it ─▶ log Release
//! audit       for a lost object and the next few:  get its last byte
//! ```
//!
//! 1. `Release` directly follows the read that it rests on, and that read passes no cache.
//! 2. A lost object is withdrawn only by a member that finds the newest token. If the members see different buckets,
//!    the same records would otherwise be uploaded again and again.
//! 3. The audit goes on after a loss. It remembers one lost object, so every visit reports that one until it is back or
//!    no longer in use.

use bytes::Bytes;
use triune_member::api::{Call, Consistency};

use super::{Visitor, bytes_in, get_token, report, result_in, token_in, write};
use crate::store::{MqStore, Query, QueueReply};
use crate::tasks::task::{Finding, Next, Now, Outcome, Output, Task, TaskError};
use crate::tier::{Audit, CheckQuery, Checks, Keys, Op, ReadBack, Verified};

/// One round of checks in one group.
#[derive(Debug)]
pub struct CheckVisit {
    visitor: Visitor,
    /// The progress of the audit, or `None` if this visit has none.
    audit: Option<Audit>,
    /// What is left to check, with the next item of each list last.
    read_backs: Vec<ReadBack>,
    recheck: Option<(String, u64)>,
    audits: Vec<(String, u64)>,
    /// A lost object that is not worth withdrawing, because none of its records are local.
    irreparable: Option<String>,
    /// Whether this member's bucket has the token that the leader has put last.
    sees_newest_token: bool,
    /// Whether the visit has released local copies, so that the next ones may be due.
    has_backlog: bool,
    state: State,
}

/// What the visit waits for.
#[derive(Debug)]
enum State {
    Start,
    FindingChecks {
        has_registered: bool,
    },
    Registering,
    /// The answer to `Withdraw` for the objects of earlier prefixes.
    Inheriting(Box<Checks>),
    GettingToken(Box<Checks>),
    /// The checks again, from a linearizable read, because the bucket's token is unknown.
    ConfirmingToken {
        key: String,
        token: String,
    },
    ConfirmingBucket,
    Downloading(ReadBack),
    /// [`Task::read`], which verifies the bytes.
    Verifying(ReadBack, Bytes, Option<Verified>),
    Releasing,
    /// The last byte of the object with this key, which an earlier visit has found lost.
    Rechecking(String),
    /// The last byte of the object with this key.
    Auditing(String),
    /// The shell, which reports the object with this key as lost.
    ReportingLoss(String),
    Withdrawing,
    /// The last action. The visit then ends.
    Ending,
    Ended,
}

impl CheckVisit {
    /// Creates a visit that continues `audit`, or audits nothing.
    pub const fn new(visitor: Visitor, audit: Option<Audit>) -> Self {
        Self {
            visitor,
            audit,
            read_backs: Vec::new(),
            recheck: None,
            audits: Vec::new(),
            irreparable: None,
            sees_newest_token: false,
            has_backlog: false,
            state: State::Start,
        }
    }

    /// Returns the audit for a later visit to continue, if this visit has one.
    pub fn into_audit(self) -> Option<Audit> {
        self.audit
    }

    /// Returns the next action. An error ends the visit.
    fn advance(&mut self, now: Now, outcome: Outcome) -> Result<Next, TaskError> {
        Ok(match std::mem::replace(&mut self.state, State::Ended) {
            State::Start => self.find_checks(now, State::FindingChecks { has_registered: false })?,
            State::FindingChecks { has_registered } => match outcome? {
                Output::Reply(QueueReply::TierChecks(Some(checks))) => self.begin(checks, has_registered),
                Output::Reply(QueueReply::TierChecks(None)) => self.done(),
                _ => return Err(TaskError::UnexpectedReply),
            },
            State::Registering => match result_in(outcome)? {
                Some(prefix) => self.end_with(Next::Report(Finding::Copied { prefix })),
                None => self.find_checks(now, State::FindingChecks { has_registered: true })?,
            },
            State::Inheriting(checks) => {
                result_in(outcome)?;
                self.look(checks)
            }
            State::GettingToken(checks) => self.judge_token(now, *checks, token_in(outcome)?)?,
            State::ConfirmingToken { key, token } => match outcome? {
                Output::Reply(QueueReply::TierChecks(Some(checks)))
                    if checks.ownership.token_key() == key && !checks.ownership.has_issued(&token) =>
                {
                    self.end_with(Next::Report(Finding::WrongBucket { key }))
                }
                _ => self.done(),
            },
            State::ConfirmingBucket | State::Withdrawing => {
                result_in(outcome)?;
                self.next_check()
            }
            State::Downloading(read_back) => match bytes_in(outcome)? {
                Some(bytes) => {
                    self.state = State::Verifying(read_back, bytes, None);
                    Next::Read
                }
                None => self.report_loss(read_back.key),
            },
            State::Verifying(read_back, _, verified) => {
                outcome?;
                match verified {
                    Some(verified) => {
                        self.state = State::Releasing;
                        self.log(Op::Release(verified))
                    }
                    None => self.report_loss(read_back.key),
                }
            }
            State::Releasing => {
                if result_in(outcome)?.is_some() {
                    self.has_backlog = true;
                } else {
                    // Another member has been faster. It gets the rest too, so that each byte is downloaded once.
                    self.read_backs.clear();
                    self.has_backlog = false;
                }
                self.next_check()
            }
            State::Rechecking(key) => self.rechecked(key, bytes_in(outcome)?),
            State::Auditing(key) => self.audited(key, bytes_in(outcome)?),
            State::ReportingLoss(key) if self.sees_newest_token && self.irreparable.as_ref() != Some(&key) => {
                self.state = State::Withdrawing;
                self.log(Op::Withdraw(Keys(vec![key])))
            }
            State::ReportingLoss(_) => self.next_check(),
            State::Ending => {
                outcome?;
                self.done()
            }
            State::Ended => panic!("the visit has ended"),
        })
    }

    /// Asks the queue for this member's checks, and waits for them in the state `waiting`.
    fn find_checks(&mut self, now: Now, waiting: State) -> Result<Next, TaskError> {
        let query =
            CheckQuery { now_ms: now.known_time()?.log_ms, reader: self.visitor.reader(), audit: self.audit.clone() };
        let consistency = Consistency::linearizable_if(matches!(waiting, State::ConfirmingToken { .. }));
        self.state = waiting;
        Ok(Next::Call(Call::read_with::<MqStore>(Query::TierChecks(query), consistency).in_group(self.visitor.group)))
    }

    fn begin(&mut self, mut checks: Box<Checks>, has_registered: bool) -> Next {
        let registration = self.visitor.registration();
        if !has_registered && checks.ownership.awaits(&registration) {
            self.state = State::Registering;
            return self.log(Op::Register(registration));
        }
        // The member's directory has changed, and no other member has vouched for it yet.
        if !checks.ownership.admits(&registration) {
            return self.done();
        }
        if checks.inherited.0.is_empty() {
            return self.look(checks);
        }
        let inherited = std::mem::take(&mut checks.inherited);
        self.state = State::Inheriting(checks);
        self.log(Op::Withdraw(inherited))
    }

    /// Gets the token, if there is anything to check.
    fn look(&mut self, checks: Box<Checks>) -> Next {
        if let Some(audit) = &mut self.audit {
            if checks.audits.is_empty() {
                // The audit has passed the last key, and begins again.
                audit.from.clear();
            }
            if checks.recheck.is_none() {
                // The lost object is no longer in use.
                audit.lost = None;
            }
        }
        let is_idle = checks.read_backs.is_empty() && checks.recheck.is_none() && checks.audits.is_empty();
        if is_idle && !checks.ownership.awaits_confirmation(self.visitor.reader()) {
            return self.done();
        }
        let next = get_token(&checks.ownership);
        self.state = State::GettingToken(checks);
        next
    }

    fn judge_token(&mut self, now: Now, checks: Checks, token: Option<String>) -> Result<Next, TaskError> {
        let Checks { ownership, expects_token, read_backs, audits, recheck, irreparable, .. } = checks;
        let confirms = token.is_some() && ownership.awaits_confirmation(self.visitor.reader());
        match token {
            None if expects_token => {
                return Ok(self.end_with(Next::Report(Finding::WrongBucket { key: ownership.token_key() })));
            }
            // The leader's own visit follows, and decides whether the cluster was copied.
            Some(token) if !ownership.has_issued(&token) && now.is_leader => return Ok(self.done()),
            // Either this replica lags, or the leader puts its tokens into another bucket.
            Some(token) if !ownership.has_issued(&token) => {
                return self.find_checks(now, State::ConfirmingToken { key: ownership.token_key(), token });
            }
            _ => self.sees_newest_token = token.is_some_and(|token| ownership.is_newest(&token)),
        }
        self.read_backs = read_backs.into_iter().rev().collect();
        self.audits = audits.into_iter().rev().collect();
        self.recheck = recheck;
        self.irreparable = irreparable;
        if confirms {
            self.state = State::ConfirmingBucket;
            return Ok(self.log(Op::Confirm(ownership.name().into())));
        }
        Ok(self.next_check())
    }

    fn next_check(&mut self) -> Next {
        if let Some(read_back) = self.read_backs.pop() {
            let next = Next::Get { key: read_back.key.clone(), bytes: read_back.bytes.clone() };
            self.state = State::Downloading(read_back);
            next
        } else if let Some((key, len)) = self.recheck.take() {
            self.state = State::Rechecking(key.clone());
            get_last_byte(key, len)
        } else if let Some((key, len)) = self.audits.pop() {
            self.state = State::Auditing(key.clone());
            get_last_byte(key, len)
        } else {
            self.done()
        }
    }

    fn rechecked(&mut self, key: String, last_byte: Option<Bytes>) -> Next {
        if last_byte.is_none() {
            return self.report_loss(key);
        }
        self.audit.get_or_insert_default().lost = None;
        self.next_check()
    }

    fn audited(&mut self, key: String, last_byte: Option<Bytes>) -> Next {
        let audit = self.audit.get_or_insert_default();
        // This is the lowest key after it.
        audit.from = format!("{key}\0");
        if last_byte.is_some() {
            return self.next_check();
        }
        if audit.lost.is_none() {
            audit.lost = Some(key.clone());
        }
        self.report_loss(key)
    }

    fn report_loss(&mut self, key: String) -> Next {
        // Withdrawing an object takes later extents with it, so the other ranges may be out of date.
        self.read_backs.clear();
        self.state = State::ReportingLoss(key.clone());
        Next::Report(Finding::Lost { key })
    }

    fn end_with(&mut self, last: Next) -> Next {
        self.state = State::Ending;
        last
    }

    fn log(&self, op: Op) -> Next {
        Next::Call(write(op).in_group(self.visitor.group))
    }

    const fn done(&self) -> Next {
        Next::Done { has_backlog: self.has_backlog }
    }
}

impl Task for CheckVisit {
    fn step(&mut self, now: Now, outcome: Outcome) -> Next {
        self.advance(now, outcome).unwrap_or_else(|error| {
            report(&error, "cannot check the bucket");
            self.state = State::Ended;
            Next::Done { has_backlog: false }
        })
    }

    fn read(&mut self) {
        if let State::Verifying(read_back, bytes, verified) = &mut self.state {
            *verified = read_back.verify(bytes);
        }
    }
}

fn get_last_byte(key: String, len: u64) -> Next {
    Next::Get { key, bytes: len.saturating_sub(1)..len }
}
