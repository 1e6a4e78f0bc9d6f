//! What the actions do to the keys, and the checker that replays them.
//!
//! Every action that writes also appends its token to a list, the log. The final log is therefore the order of all
//! writes, and replaying it gives every state that was ever committed. The checker requires:
//!
//! 1. A token is in the log at most once. That of an acknowledged write is there, and that of a rejected one is not.
//! 2. A write sees exactly the state at its position in the log. So it is atomic, and has run on the latest state.
//! 3. Any other call sees a committed state. So none sees half a script, or one that was undone.
//! 4. Every call comes after all that any call had seen before it was sent.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use triune_sim::Counters;
use triune_transport::Nanos;

/// What a call does to a small job queue and a lock.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Read,
    /// Only appends to the log.
    Append,
    /// Adds a job to a counter, a sorted set and a hash.
    Add,
    /// The same, behind a limiter.
    AddIfRoom,
    /// Moves the first job, if there is one, to a list.
    Take,
    Clear,
    Lock,
    Unlock,
    /// Appends to the log and then raises an error. As in Redis, the write stays.
    Fail,
}

/// The calls of all clients.
#[derive(Default)]
pub struct History {
    /// By token.
    calls: BTreeMap<u64, Call>,
    /// The tokens of the acknowledged calls, in the order of their replies.
    acknowledged: Vec<u64>,
}

#[derive(Debug)]
pub struct Call {
    pub action: Action,
    pub is_script: bool,
    /// The commands of [`VIEW`] whose replies it gets.
    pub shows: Range<usize>,
    pub sent_at: Nanos,
    /// How many calls had been acknowledged by then.
    follows: usize,
    outcome: Outcome,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Unknown,
    Rejected,
    Saw(Vec<String>),
}

/// The keys at one position in the log.
#[derive(Clone, Default)]
struct Keys {
    log_len: usize,
    last_token: Option<u64>,
    sum: Option<u64>,
    /// The tokens of the jobs, by score.
    due: BTreeMap<u64, u64>,
    /// The scores of the last jobs that were taken.
    done: VecDeque<u64>,
    lock: Option<u64>,
}

impl History {
    /// Records a call that is being sent, and returns its token.
    pub fn begin(&mut self, action: Action, is_script: bool, shows: Range<usize>, sent_at: Nanos) -> u64 {
        let token = self.calls.len() as u64 + 1;
        let follows = self.acknowledged.len();
        self.calls.insert(token, Call { action, is_script, shows, sent_at, follows, outcome: Outcome::Unknown });
        token
    }

    pub fn call(&self, token: u64) -> &Call {
        &self.calls[&token]
    }

    pub fn reject(&mut self, token: u64) {
        self.calls.get_mut(&token).unwrap().outcome = Outcome::Rejected;
    }

    pub fn acknowledge(&mut self, token: u64, seen: Vec<String>) {
        self.calls.get_mut(&token).unwrap().outcome = Outcome::Saw(seen);
        self.acknowledged.push(token);
    }

    /// Checks all calls against the final log.
    pub fn judge(&self, log: &[u64], counters: &mut Counters) -> Result<(), String> {
        let (states, places) = self.replay(log)?;
        // For each number of acknowledged calls, the latest position that they have seen.
        let mut latest = vec![0];
        for &token in &self.acknowledged {
            let call = self.call(token);
            let earliest = latest[call.follows];
            let place = call.find_place(token, places.get(&token).copied(), earliest, &states);
            let place = place.map_err(|what| format!("call {token}: {what}: {call:?}"))?;
            latest.push(place.max(latest[latest.len() - 1]));
        }
        for (token, place) in places {
            let call = self.call(token);
            if place <= latest[call.follows] {
                return Err(format!("call {token} precedes a state that was seen before it was sent: {call:?}"));
            }
            counters.add("script in doubt took effect", (call.is_script && call.outcome == Outcome::Unknown).into());
        }
        Ok(())
    }

    /// Returns the keys at each position in the log, and the position of each token. Position 0 is before the first
    /// write.
    fn replay(&self, log: &[u64]) -> Result<(Vec<Keys>, BTreeMap<u64, usize>), String> {
        let mut states = vec![Keys::default()];
        let mut places = BTreeMap::new();
        for &token in log {
            let call = self.call(token);
            if places.insert(token, states.len()).is_some() || call.outcome == Outcome::Rejected {
                return Err(format!("call {token} ran twice, or although it was rejected: {call:?}"));
            }
            let next = states[states.len() - 1].after(call.action, token);
            states.push(next.ok_or_else(|| format!("call {token} wrote although its condition was false: {call:?}"))?);
        }
        Ok((states, places))
    }
}

impl Call {
    /// Returns the position of an acknowledged call: `logged` if it has written, or else the first that explains it.
    fn find_place(&self, token: u64, logged: Option<usize>, earliest: usize, states: &[Keys]) -> Result<usize, String> {
        let Outcome::Saw(seen) = &self.outcome else { unreachable!("the call was acknowledged") };
        let has_seen = |keys: &Keys| keys.view()[self.shows.clone()] == seen[..];
        if let Some(place) = logged {
            let keys = &states[place];
            return if has_seen(keys) { Ok(place) } else { Err(format!("it should have seen {:?}", keys.view())) };
        }
        let explains = |keys: &Keys| has_seen(keys) && keys.after(self.action, token).is_none();
        match states[earliest..].iter().position(explains) {
            Some(offset) => Ok(earliest + offset),
            None if states.iter().any(explains) => Err(format!("it saw a state before {:?}", states[earliest].view())),
            None => Err("its write is lost, or it saw a state that was never committed".into()),
        }
    }
}

impl Keys {
    /// Returns the keys after the action, or `None` if it does not write.
    fn after(&self, action: Action, token: u64) -> Option<Self> {
        let mut next = Self { log_len: self.log_len + 1, last_token: Some(token), ..self.clone() };
        match action {
            Action::Read => return None,
            Action::AddIfRoom if self.due.len() >= 4 => return None,
            Action::Lock if self.lock.is_some() => return None,
            Action::Append | Action::Fail => {}
            Action::Add | Action::AddIfRoom => {
                next.sum = Some(self.sum.unwrap_or(0) + token);
                next.due.insert(score(token), token);
            }
            Action::Take => {
                let (score, job) = next.due.pop_first()?;
                next.sum = self.sum.map(|sum| sum - job);
                next.done.push_front(score);
                next.done.truncate(3);
            }
            Action::Clear => (next.sum, next.due) = (None, BTreeMap::new()),
            Action::Lock => next.lock = Some(token),
            Action::Unlock => next.lock = None,
        }
        Some(next)
    }

    /// The replies to the commands of [`VIEW`]. Elements are separated by spaces, and nil is empty.
    fn view(&self) -> [String; VIEW.len()] {
        [
            self.log_len.to_string(),
            words(&self.last_token),
            words(&self.sum),
            words(self.due.values()),
            self.due.len().to_string(),
            words(&self.done),
            words(&self.lock),
        ]
    }
}

/// A unique score, in another order than the tokens.
pub const fn score(token: u64) -> u64 {
    token % 7 * 1_000_000 + token
}

fn words<'a>(numbers: impl IntoIterator<Item = &'a u64>) -> String {
    Vec::from_iter(numbers.into_iter().map(u64::to_string)).join(" ")
}

/// The commands that show the keys. The script ends with the same.
pub const VIEW: [&str; 7] = [
    "LLEN {a}log",
    "LINDEX {a}log -1",
    "GET {a}sum",
    "ZRANGE {a}due 0 -1",
    "HLEN {a}jobs",
    "LRANGE {a}done 0 -1",
    "GET {a}lock",
];
