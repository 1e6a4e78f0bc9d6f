//! Tracks the keys that have diverged from the source.
//!
//! A key is lost if Triune rejects a command on it. The loss spreads with the source's later commands: after `RENAME`,
//! `LMOVE` or `ZUNIONSTORE` of a lost key, the destination is wrong too, although Triune may report no error. A key
//! stays lost whatever the source does with it later.
//!
//! `pipeline.rs` keeps the [`Footprint`] of each command until its reply, and then calls [`Losses::record`]. Replies
//! that concern the same database come in the source's order.

use std::collections::BTreeMap;

use super::Event;
use super::commands::second_database_at;
use crate::model::command::Command;
use crate::model::number::parse_int;
use crate::store::durable::RequestLimit;

/// The lost keys of each of Triune's databases.
#[derive(Default)]
pub(super) struct Losses(BTreeMap<u8, BTreeMap<Vec<u8>, Loss>>);

/// What becomes of a lost key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    /// It stays as it is, without the change that was rejected.
    Change,
    /// It is missing an element that is too large to be stored. It is removed at the end, so that it is not mistaken
    /// for complete.
    Key,
}

/// The keys that a command concerns.
pub(super) struct Footprint {
    database: u8,
    /// The command's first key, or whatever else names it in a report.
    pub(super) name: Vec<u8>,
    has_keys: bool,
    transfer: Option<Transfer>,
}

/// The keys of a command that derives some keys from others.
struct Transfer {
    inputs: Vec<Vec<u8>>,
    outputs: Vec<Vec<u8>>,
    output_database: u8,
}

impl Losses {
    /// Records a completed command. `error` is the reply if it is an error.
    pub(super) fn record(&mut self, command: &Footprint, error: Option<&str>, report: &mut dyn FnMut(Event<'_>)) {
        let Footprint { database, ref name, has_keys, ref transfer } = *command;
        match error {
            Some(reply) if has_keys && is_about_size(reply) => {
                let reason = format!("a string or an element is too large, so the whole key is left out: {reply}");
                self.add(database, name, Loss::Key, &reason, report);
            }
            Some(reply) => self.skip(database, name, reply, report),
            None => {}
        }

        let Some(transfer) = transfer else { return };
        let Some(lost) = self.0.get(&database) else { return };
        let Some(loss) = transfer.inputs.iter().filter_map(|key| lost.get(key).copied()).max() else { return };
        for key in &transfer.outputs {
            self.add(transfer.output_database, key, loss, "it was made from a key that was skipped", report);
        }
    }

    /// Records a key that is missing, or has missed a change.
    pub(super) fn skip(&mut self, database: u8, key: &[u8], reason: &str, report: &mut dyn FnMut(Event<'_>)) {
        self.add(database, key, Loss::Change, reason, report);
    }

    /// Follows a `SWAPDB`.
    pub(super) fn swap(&mut self, a: u8, b: u8) {
        let of_a = self.0.remove(&a);
        let of_b = self.0.remove(&b);
        self.0.extend(of_a.map(|keys| (b, keys)));
        self.0.extend(of_b.map(|keys| (a, keys)));
    }

    pub(super) fn count(&self) -> u64 {
        self.0.values().map(|keys| keys.len() as u64).sum()
    }

    /// The keys that must not stay in Triune, with their databases.
    pub(super) fn to_remove(&self) -> Vec<(u8, Vec<u8>)> {
        let all = self.0.iter().flat_map(|(database, keys)| keys.iter().map(|(key, loss)| (*database, key, *loss)));
        all.filter(|(.., loss)| *loss == Loss::Key).map(|(database, key, _)| (database, key.clone())).collect()
    }

    fn add(&mut self, database: u8, key: &[u8], loss: Loss, reason: &str, report: &mut dyn FnMut(Event<'_>)) {
        let keys = self.0.entry(database).or_default();
        if let Some(known) = keys.get_mut(key) {
            *known = loss.max(*known);
        } else {
            keys.insert(key.to_vec(), loss);
            report(Event::Skipped { database, key, reason });
        }
    }
}

impl Footprint {
    pub(super) fn of(database: u8, name: &[u8], args: &[&[u8]]) -> Self {
        let command = Command::resolve(args).ok();
        let has_keys = command.is_some_and(|command| command.keys(args).next().is_some());
        let transfer = command.and_then(|command| Transfer::of(database, command, args));
        Self { database, name: name.to_vec(), has_keys, transfer }
    }

    /// The databases that the command uses, with one bit for each.
    pub(super) fn databases(&self) -> u16 {
        let second = self.transfer.as_ref().map_or(self.database, |transfer| transfer.output_database);
        let bit = |database: u8| 1_u16.checked_shl(database.into()).unwrap_or(0);
        bit(self.database) | bit(second)
    }
}

impl Transfer {
    fn of(database: u8, command: &Command, args: &[&[u8]]) -> Option<Self> {
        let second_database = second_database_at(command.name.as_bytes(), args).and_then(|at| number_at(args, at));
        let has_second_key = command.keys(args).nth(1).is_some();
        if second_database.is_none() && !has_second_key {
            return None;
        }
        let keys = || command.keys_with_permissions(args);
        let inputs: Vec<_> = keys().filter(|(_, permissions)| permissions.read).map(|(key, _)| key.to_vec()).collect();
        // The keys of `MSET` and `DEL` are independent.
        if inputs.is_empty() {
            return None;
        }
        let outputs = keys().filter(|(_, permissions)| permissions.write).map(|(key, _)| key.to_vec()).collect();
        Some(Self { inputs, outputs, output_database: second_database.unwrap_or(database) })
    }
}

/// Parses the number of a database at this position of a command.
pub(super) fn number_at(args: &[&[u8]], at: usize) -> Option<u8> {
    parse_int(args.get(at)?)?.try_into().ok()
}

/// Whether the reply rejects a request that is too large for the log, or a string that would grow too long.
///
/// These errors have no code of their own in RESP, so only their text identifies them.
fn is_about_size(reply: &str) -> bool {
    [RequestLimit::EXCEEDED, "LIMIT string exceeds", "ERR string exceeds"].iter().any(|text| reply.starts_with(text))
}
