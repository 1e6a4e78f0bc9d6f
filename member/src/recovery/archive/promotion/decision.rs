//! The one decision of an attempt: promote or abort.
//!
//! Not all servers have conditional puts, and a put can arrive long after its command was killed. So the decision is
//! Paxos, with the bucket as its only disk (Gafni and Lamport, "Disk Paxos", section 3):
//!
//! ```text
//! put `ROUND-ID` ─ list ─ adopt the highest vote, if any ─ put `ROUND-ID.vote` ─ list ─ publish
//!       ▲───────────┴──────────────────── a higher ballot exists ──────────────────┘
//! ```
//! A vote is chosen if the listing after it shows no higher ballot. Each higher ballot then lists later, finds that
//! vote or one that has adopted it, and votes the same. No key gets two contents, so a put may be late or repeated.

use prost::Message;

use super::records::{End, attempt_key};
use crate::recovery::archive::error::ArchiveError;
use crate::recovery::archive::objects::Archive;

/// One command's part in the decision. It can be dropped at any step.
#[derive(Debug)]
pub struct Proposer {
    attempt: u64,
    id: u64,
    round: u64,
    vote: Vote,
    phase: Phase,
}

/// The next request.
#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Prepare,
    Collect,
    /// Read the vote with this key.
    Adopt(String),
    Vote,
    Confirm,
    Publish,
    Done,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct Vote {
    /// `None` to abort.
    #[prost(message, optional, tag = "1")]
    end: Option<End>,
}

impl Proposer {
    /// Proposes `end`, or else an abort. The attempt's fence must be in the bucket, and no other proposer may have `id`.
    pub fn new(attempt: u64, id: u64, end: Option<End>) -> Self {
        Self { attempt, id, round: 1, vote: Vote { end }, phase: Phase::Prepare }
    }

    /// Whether the decision is in the bucket. It may be another proposer's.
    pub fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Makes one request.
    ///
    /// # Errors
    /// If the bucket fails, or another proposer has a higher ballot. Pause for a random time, and continue.
    pub fn step(&mut self, archive: &Archive) -> Result<(), ArchiveError> {
        self.phase = match &self.phase {
            Phase::Prepare => {
                archive.put_message(&self.ballot(), &())?;
                Phase::Collect
            }
            Phase::Collect => {
                let highest_vote = self.list_ballots(archive)?.into_iter().rfind(|key| key.ends_with(VOTE));
                highest_vote.map_or(Phase::Vote, Phase::Adopt)
            }
            Phase::Adopt(key) => {
                self.vote = archive.get_message(key)?;
                Phase::Vote
            }
            Phase::Vote => {
                archive.put_message(&(self.ballot() + VOTE), &self.vote)?;
                Phase::Confirm
            }
            Phase::Confirm => {
                self.list_ballots(archive)?;
                Phase::Publish
            }
            Phase::Publish => {
                match &self.vote.end {
                    Some(end) => archive.put_end(end)?,
                    None => archive.put_aborted(self.attempt)?,
                }
                Phase::Done
            }
            Phase::Done => Phase::Done,
        };
        Ok(())
    }

    /// Whether only the publication remains.
    pub(super) fn is_chosen(&self) -> bool {
        matches!(self.phase, Phase::Publish | Phase::Done)
    }

    /// Returns the decision, which is `None` for an abort.
    pub(super) fn into_decision(self) -> Option<End> {
        assert!(self.is_chosen(), "a proposal is not a decision");
        self.vote.end
    }

    /// Lists the ballots and votes in order. If another ballot is higher, it fails and moves on to a later round.
    fn list_ballots(&mut self, archive: &Archive) -> Result<Vec<String>, ArchiveError> {
        let directory = attempt_key(self.attempt, BALLOTS);
        let keys = archive.list(&directory, "")?;
        let own = self.ballot();
        if keys.last().is_some_and(|highest| highest.starts_with(&own)) {
            return Ok(keys);
        }
        let rounds = keys.iter().filter_map(|key| key.strip_prefix(&directory)?.split_once('-')?.0.parse::<u64>().ok());
        self.round = rounds.fold(self.round, u64::max).saturating_add(1);
        self.phase = Phase::Prepare;
        Err(ArchiveError::Unavailable("another `triune promote` is running".into()))
    }

    fn ballot(&self) -> String {
        attempt_key(self.attempt, &format!("{BALLOTS}{:010}-{:016x}", self.round, self.id))
    }
}

/// Whether any run has voted in this attempt.
pub(super) fn has_vote(archive: &Archive, attempt: u64) -> Result<bool, ArchiveError> {
    Ok(archive.list(&attempt_key(attempt, BALLOTS), "")?.iter().any(|key| key.ends_with(VOTE)))
}

const BALLOTS: &str = "ballots/";
const VOTE: &str = ".vote";
