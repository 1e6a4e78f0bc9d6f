//! `CONFIG`. A value that is set on one member spreads to all, and lasts as long as one of them runs.
//!
//! Of two assignments to a parameter, the one with the higher version wins. A member passes each assignment that is
//! new to it on over all its links, and both ends of a new link send all that they have. Nothing here is replicated
//! state: what a durable command depends on travels in its batch.

mod parameters;

use std::collections::BTreeMap;

use prost::Message;

pub use self::parameters::Tuning;
use self::parameters::{PARAMETERS, Parameter};
use super::calls::Stop;
use super::commands::{SYNTAX, keyword, printable, text_field};
use super::connection::Connection;
use super::message::{Action, ToClients, ToOwner};
use super::{Server, Settings};
use crate::{Batch, Class, glob_match};

/// By the parameter's first name.
pub(super) type Assignments = BTreeMap<&'static str, Assignment>;

#[derive(Clone, PartialEq, PartialOrd, Message)]
pub(super) struct Assignment {
    /// Milliseconds since 1970, or more if the previous version was not lower.
    #[prost(uint64, tag = "1")]
    version: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    value: String,
}

impl Server {
    pub(super) fn config(&mut self, conn: &mut Connection, subcommand: &str, operands: &[&[u8]]) -> Result<(), Stop> {
        match subcommand {
            "get" => self.config_get(conn, operands),
            "set" => self.config_set(conn, operands)?,
            "resetstat" => self.reset_statistics(conn)?,
            _ => return Err("ERR CONFIG REWRITE is not supported; edit the configuration of each member".into()),
        }
        Ok(())
    }

    pub(super) fn on_assignment(&mut self, assignment: Assignment) {
        let Some(parameter) = Parameter::find(&assignment.name) else { return };
        let is_new = self.assignments.get(parameter.name()) < Some(&assignment);
        if is_new && parameter.set(&mut self.settings, &assignment.value).is_ok() {
            self.assignments.insert(parameter.name(), assignment.clone());
            self.configure_owners();
            self.spread(&assignment);
        }
    }

    /// Follows the opening of a link.
    pub(super) fn spread_assignments(&mut self) {
        self.assignments.clone().values().for_each(|assignment| self.spread(assignment));
    }

    fn spread(&mut self, assignment: &Assignment) {
        for group in self.groups() {
            if self.shards[group].uplink.is_some() {
                self.send_to_owner(group, ToOwner::Assignment(assignment.clone()));
            }
            for node in self.shards[group].downlinks.keys().copied().collect::<Vec<_>>() {
                self.send_to_clients(group, node, ToClients::Assignment(assignment.clone()));
            }
        }
    }

    pub(super) fn configure_owners(&mut self) {
        for group in self.groups() {
            let bytes_max = self.memory_share(group, |shard| shard.owner.is_some());
            if let Some(owner) = &mut self.shards[group].owner {
                owner.configure(&self.settings, bytes_max);
            }
        }
    }

    fn config_get(&self, conn: &mut Connection, patterns: &[&[u8]]) {
        let patterns: Vec<_> = patterns.iter().map(|pattern| keyword(pattern)).collect();
        let is_wanted = |name: &&str| patterns.iter().any(|glob| glob_match(glob.as_bytes(), name.as_bytes()));
        let mut found = Vec::new();
        for parameter in PARAMETERS {
            found.extend(parameter.names().filter(is_wanted).map(|name| (name, parameter.get(&self.settings, conn))));
        }
        let out = &mut conn.reply();
        out.map(found.len());
        found.iter().for_each(|(name, value)| text_field(out, name, value));
    }

    /// Like a subscription, it is confirmed once the owners that can be reached know of it.
    fn config_set(&mut self, conn: &mut Connection, operands: &[&[u8]]) -> Result<(), Stop> {
        if conn.multi.is_some() || !conn.progress.withholds_output {
            for (name, value) in validate(self.settings.clone(), conn, operands)? {
                let next = self.assignments.get(name).map_or(0, |last| last.version.saturating_add(1));
                self.on_assignment(Assignment { version: next.max(self.time.unix_ms), name: name.into(), value });
            }
        }
        if conn.multi.is_none() {
            (conn.progress.withholds_output, conn.progress.optional) = (true, true);
            let barrier =
                |server: &mut Self, conn: &mut Connection| server.ask_owner(conn, Action::Barrier, Batch::default());
            if let Err(Stop::Wait) = self.ask_each(conn, Class::Memory, self.groups(), barrier) {
                return Err(Stop::Wait);
            }
        }
        conn.reply().ok();
        Ok(())
    }
}

/// Tries all pairs on a copy of the settings, and returns them in their canonical form.
fn validate(
    mut trial: Settings,
    conn: &Connection,
    operands: &[&[u8]],
) -> Result<BTreeMap<&'static str, String>, Stop> {
    let ((pairs, []), mut valid) = (operands.as_chunks(), BTreeMap::new()) else { return Err(SYNTAX.into()) };
    for [name, value] in pairs {
        let (shown, value) = (printable(name), printable(value));
        let failed =
            |reason: &str| format!("ERR CONFIG SET failed (possibly related to argument '{shown}') - {reason}");
        let unknown = || format!("ERR Unknown option or number of arguments for CONFIG SET - '{shown}'");
        let parameter = Parameter::find(&keyword(name)).ok_or_else(unknown)?;
        if value != parameter.get(&trial, conn) {
            parameter.set(&mut trial, &value).map_err(|reason| failed(&reason))?;
        }
        if valid.insert(parameter.name(), parameter.get(&trial, conn)).is_some() {
            return Err(failed("duplicate parameter").into());
        }
    }
    Ok(valid)
}
