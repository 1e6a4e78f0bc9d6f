//! The task that runs retention and compaction in one *group*, that is one replicated log. A *visit* goes through all
//! its topics once. `shell.rs` starts one after each cleanup interval, if this member leads the group.
//!
//! The queue hands out a [`Cleaner`] for a *page* of topics at a time. The visit lets it read records, and logs each
//! step that it returns.
//!
//! ```text
//! Start ──▶ Asking ──▶ Reading ◀──▶ Logging
//!            ▲  │         │ page done  │ page done, or failed
//!            │  ▼         ▼            ▼
//!            │ Ended ◀── next page? ◀──╯
//!            ╰────────────╯ yes
//! ```
//!
//! A step builds on the one before it. So after a step that was not confirmed, the visit gives up the rest of the page.
//! The queue skips outdated steps, which makes it safe to run several visits at once, even on followers.

use triune_member::api::Call;
use triune_transport::GroupId;

use super::task::{Next, Now, Outcome, Output, Task, TaskError};
use crate::store::{MqStore, Op, Query, QueueReply};
use crate::{Cleaner, Cleanup};

/// One pass of retention and compaction over all topics of a group.
#[derive(Debug)]
pub struct CleanerVisit {
    group: GroupId,
    /// The first topic of the next page, or `None` after the last page.
    next_topic: Option<String>,
    state: State,
}

#[derive(Debug)]
enum State {
    Start,
    /// Waits for the cleaner of a page.
    Asking,
    /// Waits for [`Task::read`], which fills `cleanups`.
    Reading {
        cleaner: Box<Cleaner>,
        cleanups: Vec<Cleanup>,
    },
    /// Waits until the cleaner's last step has been applied.
    Logging(Box<Cleaner>),
    Ended,
}

impl CleanerVisit {
    /// Creates a visit that begins with the group's first topic.
    pub const fn new(group: GroupId) -> Self {
        Self { group, next_topic: Some(String::new()), state: State::Start }
    }

    fn advance(&mut self, now: Now, outcome: Outcome) -> Result<Next, TaskError> {
        match std::mem::replace(&mut self.state, State::Ended) {
            State::Start => self.ask_for_page(now),
            State::Asking => {
                let Output::Reply(QueueReply::Cleaner(cleaner)) = outcome? else {
                    return Err(TaskError::UnexpectedReply);
                };
                self.next_topic = cleaner.next_topic().map(str::to_owned);
                self.continue_page(now, cleaner)
            }
            State::Reading { cleaner, cleanups } => {
                outcome?;
                if cleanups.is_empty() {
                    return self.continue_page(now, cleaner);
                }
                self.state = State::Logging(cleaner);
                now.call_as_leader(self.group, Call::write(Op::Clean(cleanups)))
            }
            State::Logging(cleaner) => match outcome? {
                Output::Reply(QueueReply::Cleaned(true)) => self.continue_page(now, cleaner),
                Output::Reply(QueueReply::Cleaned(false)) => Err(TaskError::Outdated),
                _ => Err(TaskError::UnexpectedReply),
            },
            State::Ended => panic!("the visit has ended"),
        }
    }

    fn continue_page(&mut self, now: Now, cleaner: Box<Cleaner>) -> Result<Next, TaskError> {
        if cleaner.is_done() {
            return self.ask_for_page(now);
        }
        self.state = State::Reading { cleaner, cleanups: Vec::new() };
        Ok(Next::Read)
    }

    /// Asks for the next page, or ends the visit. The page is used up even if that fails, and only the reply names
    /// another one, so a failure here ends the visit.
    fn ask_for_page(&mut self, now: Now) -> Result<Next, TaskError> {
        let Some(first_topic) = self.next_topic.take() else {
            self.state = State::Ended;
            return Ok(Next::Done { has_backlog: false });
        };
        let query = Query::Cleaner { first_topic, time: now.known_time()? };
        self.state = State::Asking;
        now.call_as_leader(self.group, Call::read_local::<MqStore>(query))
    }
}

impl Task for CleanerVisit {
    fn step(&mut self, now: Now, outcome: Outcome) -> Next {
        let mut result = self.advance(now, outcome);
        loop {
            match result {
                Ok(next) => return next,
                Err(TaskError::Refused(reason)) => {
                    tracing::warn!(%reason, "cannot clean the queue; it will be retried");
                }
                Err(reason) => {
                    tracing::debug!(%reason, "a cleanup of the queue was not confirmed; the next round starts over");
                }
            }
            // One page that keeps failing must not keep the later ones from being cleaned.
            result = self.ask_for_page(now);
        }
    }

    fn read(&mut self) {
        if let State::Reading { cleaner, cleanups } = &mut self.state {
            *cleanups = cleaner.step().unwrap_or_default();
        }
    }
}
