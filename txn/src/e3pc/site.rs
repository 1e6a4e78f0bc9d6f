//! One site's state in E3PC: its last election, its last attempt and any attempt that it leads (Keidar, Dolev 1998, 5,
//! figure 6; the decision rule is figure 7).
//!
//! The states are W (wait), PC (pre-commit) and PA (pre-abort). `recovery.rs` sends the messages and writes the log.
//!
//! | the site | on | does |
//! |--|--|--|
//! | any | `Elect` above what it elected | `last_elected` := it, forced, then `Report` |
//! | any | `Move` not below what it elected | `last_elected`, `last_attempt` := it, state := PC or PA, forced, then `Moved` |
//! | any | either, below | `Outdated` |
//! | leads, collecting | `Report` of a quorum, its own included | moves the sites to PC if the highest reported attempt was to PC, else to PA ([`decide`]) |
//! | leads, moving | `Moved` of a quorum, its own included | commit from PC, abort from PA |
//! | leads | elects another | stops leading |
//!
//! 1. `last_elected` and `last_attempt` never decrease, and `last_attempt <= last_elected`.
//! 2. Each site elects one leader per attempt. Quorums intersect, so an attempt has one leader and one target state.
//! 3. A site counts its own response only once it is durable.
//! 4. Once an attempt has moved a quorum to PC or PA, all later attempts have the same target. Each later quorum
//!    includes one of those sites, and the rule follows the highest attempt.
//!
//! Deviation: the paper elects in two rounds, first the highest `last_elected`, then one above it. Here the number is
//! guessed, one above the site's own, and `Outdated` corrects it.

use std::collections::{BTreeMap, BTreeSet};

use super::message::{Attempt, State};
use crate::commit::codec::{Fields, variant};
use crate::commit::{Address, Digest, IoSeq, Journal, Outcome, Role, WireError};

/// The coordinator's attempt.
pub(super) const FIRST: Attempt = Attempt(1);
/// No attempt.
pub(super) const NEVER: Attempt = Attempt(0);

/// One site's state in an undecided transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SiteState {
    /// The highest attempt whose leader this site has elected. Lower attempts are rejected.
    pub(super) last_elected: Attempt,
    /// The site elected for `last_elected`.
    pub(super) elected: Address,
    /// The attempt that set `state`. `NEVER` exactly in state W.
    pub(super) last_attempt: Attempt,
    pub(super) state: State,
    /// The write that makes this state durable.
    pub(super) after: IoSeq,
    pub(super) lead: Option<Lead>,
    /// The highest attempt seen.
    pub(super) highest_seen: Attempt,
}

/// An attempt that this site leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lead {
    pub(super) attempt: Attempt,
    pub(super) stage: Stage,
    /// A site has elected a rival for this or a later attempt. The next timeout starts a higher one.
    pub(super) is_rejected: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The sites that elected this one, each with its state and the attempt that set it.
    Collecting(BTreeMap<Address, (State, Attempt)>),
    /// The target state and the sites that have moved.
    Moving(State, BTreeSet<Address>),
}

/// The action that follows a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Keep waiting.
    Nothing,
    /// Move the sites, this one first.
    Move(State),
    Decided(Outcome),
}

/// A site's response to `Elect`.
#[derive(Clone, Copy)]
pub(super) struct Report {
    /// The attempt that the election is for.
    pub(super) attempt: Attempt,
    pub(super) state: State,
    /// The attempt in which the site has moved to `state`.
    pub(super) last_attempt: Attempt,
}

impl SiteState {
    /// Every site starts as if it had elected the coordinator for attempt 1.
    pub(super) const fn new(coordinator: Address) -> Self {
        Self {
            last_elected: FIRST,
            elected: coordinator,
            last_attempt: NEVER,
            state: State::Wait,
            after: IoSeq::NONE,
            lead: None,
            highest_seen: FIRST,
        }
    }

    /// Whether `from` may lead `attempt` as far as this site is concerned.
    pub(super) fn admits(&self, attempt: Attempt, from: Address) -> bool {
        attempt > self.last_elected || (attempt == self.last_elected && from == self.elected)
    }

    /// Elects `from`. Returns whether that is new and must be written.
    pub(super) fn elect(&mut self, attempt: Attempt, from: Address) -> bool {
        assert!(self.admits(attempt, from), "another was elected");
        let is_new = (self.last_elected, self.elected) != (attempt, from);
        if is_new {
            self.lead = None;
        }
        self.last_elected = attempt;
        self.elected = from;
        self.highest_seen = self.highest_seen.max(attempt);
        is_new
    }

    /// Moves to `state` in `attempt`. Returns whether that is new and must be written.
    pub(super) fn move_to(&mut self, attempt: Attempt, from: Address, state: State) -> bool {
        assert!(state != State::Wait, "attempts lead to PC or PA");
        self.elect(attempt, from);
        let is_new = (self.last_attempt, self.state) != (attempt, state);
        self.last_attempt = attempt;
        self.state = state;
        is_new
    }

    /// Starts an attempt above all known ones. The caller must log this site's own election.
    pub(super) fn start_attempt(&mut self, me: Address) -> Attempt {
        let attempt = Attempt(self.highest_seen.max(self.last_elected).0.saturating_add(1));
        self.elect(attempt, me);
        self.lead = Some(Lead { attempt, stage: Stage::Collecting(BTreeMap::new()), is_rejected: false });
        attempt
    }

    /// Starts the coordinator's first attempt, after all participants voted yes.
    pub(super) fn first_attempt(&mut self, me: Address) {
        self.move_to(FIRST, me, State::PreCommit);
        let stage = Stage::Moving(State::PreCommit, BTreeSet::new());
        self.lead = Some(Lead { attempt: FIRST, stage, is_rejected: false });
    }

    /// Counts a site that has elected this one. A quorum of them decides the target state.
    pub(super) fn on_report(&mut self, from: Address, report: Report, quorum: usize) -> Next {
        let Some(Lead { attempt: mine, stage: Stage::Collecting(reports), .. }) = &mut self.lead else {
            return Next::Nothing;
        };
        if *mine != report.attempt {
            return Next::Nothing;
        }
        reports.insert(from, (report.state, report.last_attempt));
        if reports.len() < quorum { Next::Nothing } else { Next::Move(decide(reports.values())) }
    }

    /// Starts moving the sites to `state`. The caller must log this site's own move.
    pub(super) fn start_moving(&mut self, me: Address, state: State) {
        let Some(attempt) = self.lead.as_ref().map(|lead| lead.attempt) else { return };
        self.move_to(attempt, me, state);
        self.lead = Some(Lead { attempt, stage: Stage::Moving(state, BTreeSet::new()), is_rejected: false });
    }

    /// Counts a site that has moved. A quorum of them decides the transaction.
    pub(super) fn on_moved(&mut self, from: Address, attempt: Attempt, quorum: usize) -> Next {
        let Some(Lead { attempt: mine, stage: Stage::Moving(state, moved), .. }) = &mut self.lead else {
            return Next::Nothing;
        };
        if *mine != attempt {
            return Next::Nothing;
        }
        moved.insert(from);
        match state {
            _ if moved.len() < quorum => Next::Nothing,
            State::PreCommit => Next::Decided(Outcome::Commit),
            State::PreAbort => Next::Decided(Outcome::Abort),
            State::Wait => unreachable!("attempts lead to PC or PA"),
        }
    }

    /// Counts this site's own response, which is now durable.
    pub(super) fn on_own_durable(&mut self, me: Address, quorum: usize) -> Next {
        match &self.lead {
            None => Next::Nothing,
            Some(Lead { attempt, stage: Stage::Collecting(_), .. }) => {
                let report = Report { attempt: *attempt, state: self.state, last_attempt: self.last_attempt };
                self.on_report(me, report, quorum)
            }
            Some(Lead { attempt, stage: Stage::Moving(..), .. }) => {
                let attempt = *attempt;
                self.on_moved(me, attempt, quorum)
            }
        }
    }

    /// Whether the response of `site` to the current attempt is outstanding.
    pub(super) fn is_awaited(&self, site: Address) -> bool {
        match self.lead.as_ref().map(|lead| &lead.stage) {
            None => false,
            Some(Stage::Collecting(reports)) => !reports.contains_key(&site),
            Some(Stage::Moving(_, moved)) => !moved.contains(&site),
        }
    }

    /// Records that a site rejected `attempt`, because it has elected a rival for `last_elected`.
    pub(super) fn on_outdated(&mut self, attempt: Attempt, last_elected: Attempt) {
        self.highest_seen = self.highest_seen.max(last_elected);
        if let Some(lead) = &mut self.lead
            && lead.attempt == attempt
        {
            lead.is_rejected = true;
        }
    }

    /// Whether a new attempt is needed. One rejection is enough: two sites can pick the same number and split the
    /// elections, so that neither ever gets a quorum.
    pub(super) fn needs_new_attempt(&self) -> bool {
        self.lead.as_ref().is_none_or(|lead| lead.is_rejected || self.highest_seen > lead.attempt)
    }

    pub(super) fn encode(&self, record: Fields) -> Fields {
        let node = self.elected.node.0;
        let role = self.elected.role as u32;
        let last_elected = self.last_elected.0;
        let last_attempt = self.last_attempt.0;
        Fields { last_elected, node, role, last_attempt, state: self.state as u32, ..record }
    }

    pub(super) fn decode(record: &Fields) -> Result<Self, WireError> {
        let elected = Address { node: record.node()?, role: variant(&Role::ALL, record.role, "role")? };
        let last_elected = Attempt(record.last_elected);
        let last_attempt = Attempt(record.last_attempt);
        let state = State::decode(record)?;
        if last_attempt > last_elected || (last_attempt == NEVER) != (state == State::Wait) {
            return Err(WireError::Malformed { field: "attempt" });
        }
        Ok(Self {
            last_elected,
            elected,
            last_attempt,
            state,
            after: IoSeq::NONE,
            lead: None,
            highest_seen: last_elected,
        })
    }

    pub(super) fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        to.u64(u64::from(self.last_elected.0));
        to.address(self.elected);
        to.u64(u64::from(self.last_attempt.0));
        to.u64(self.state as u64);
        to.u64(u64::from(self.highest_seen.0));
        crate::commit::cohort::digest_write(journal, self.after, to);
        match &self.lead {
            None => to.u64(0),
            Some(Lead { attempt, stage: Stage::Collecting(reports), is_rejected }) => {
                to.u64(1);
                to.bool(*is_rejected);
                to.u64(u64::from(attempt.0));
                to.unordered(reports, |to, (site, (state, attempt))| {
                    to.address(*site);
                    to.u64(*state as u64);
                    to.u64(u64::from(attempt.0));
                });
            }
            Some(Lead { attempt, stage: Stage::Moving(state, moved), is_rejected }) => {
                to.u64(2);
                to.bool(*is_rejected);
                to.u64(u64::from(attempt.0));
                to.u64(*state as u64);
                to.unordered(moved, |to, site| to.address(*site));
            }
        }
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.last_attempt <= self.last_elected, "a site moves only in an attempt that it has elected");
        assert_eq!(self.last_attempt == NEVER, self.state == State::Wait, "attempts lead out of W");
        assert!(self.highest_seen >= self.last_elected, "the elected attempt was seen");
        assert!(
            self.lead.as_ref().is_none_or(|lead| lead.attempt == self.last_elected),
            "a site leads only its last elected attempt"
        );
    }
}

/// The decision rule for a quorum without a decided site (figure 7): PC if all sites in the highest attempt are
/// committable (`Is_Max_Attempt_Committable`), otherwise PA.
pub(super) fn decide<'a>(reports: impl Iterator<Item = &'a (State, Attempt)> + Clone) -> State {
    let max_attempt = reports.clone().map(|(_, attempt)| *attempt).max().unwrap_or(NEVER);
    let mut at_max = reports.filter(|(_, attempt)| *attempt == max_attempt);
    if at_max.all(|(state, _)| *state == State::PreCommit) { State::PreCommit } else { State::PreAbort }
}

/// The quorum size: a majority of the coordinator and the participants.
pub(super) const fn quorum_of(participants: usize) -> usize {
    let sites = participants + 1;
    sites / 2 + 1
}

#[cfg(test)]
mod tests {
    use triune_transport::NodeId;

    use super::*;

    fn check(reports: &[(State, u32)], expected: State) {
        let reports: Vec<_> = reports.iter().map(|(state, attempt)| (*state, Attempt(*attempt))).collect();
        assert_eq!(decide(reports.iter()), expected, "{reports:?}");
    }

    /// Figure 7, every line that needs a quorum.
    #[test]
    fn the_rule_follows_the_highest_attempt() {
        use State::{PreAbort, PreCommit, Wait};
        check(&[(Wait, 0), (Wait, 0), (Wait, 0)], PreAbort);
        check(&[(Wait, 0), (PreCommit, 1), (Wait, 0)], PreCommit);
        check(&[(PreCommit, 1), (PreCommit, 1)], PreCommit);
        check(&[(PreCommit, 1), (PreAbort, 2), (Wait, 0)], PreAbort);
        check(&[(PreCommit, 3), (PreAbort, 2), (PreCommit, 1)], PreCommit);
    }

    #[test]
    fn a_site_elects_one_site_an_attempt_and_never_an_older_one() {
        let first = Address::participant(NodeId(1));
        let second = Address::participant(NodeId(2));
        let mut site = SiteState::new(Address::coordinator(NodeId(9)));
        assert!(site.elect(Attempt(3), first));
        assert!(!site.elect(Attempt(3), first), "a duplicate election changes nothing");
        assert!(!site.admits(Attempt(3), second) && !site.admits(Attempt(2), first));
        assert!(site.admits(Attempt(4), second));
    }

    #[test]
    fn a_majority_of_all_sites_is_a_quorum() {
        let quorums: Vec<usize> = (1..=5).map(quorum_of).collect();
        assert_eq!(quorums, vec![2, 2, 3, 3, 4]);
    }
}
