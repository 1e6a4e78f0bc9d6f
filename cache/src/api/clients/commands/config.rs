//! `CONFIG`. A value that is set on one member propagates to all, and lasts as long as one of them runs.
//!
//! Each update has a version, and the highest version of a parameter wins. A member gossips each new update
//! over all its links, and both ends of a new link send all that they have. Nothing here is replicated state: a command
//! that goes through the log carries the settings that it depends on.

use std::collections::BTreeMap;

use triune_transport::GroupId;

use super::{SYNTAX, keyword, text_field};
use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::api::clients::parameters::{MAXMEMORY, PARAMETERS, POLICY, Parameter};
use crate::api::clients::progress::Stop;
use crate::glob_match;
use crate::leader::local::Effect;
use crate::leader::router::Router;
use crate::messages::{ConfigUpdate, Settings, ToClients, ToLeader};
use crate::model::error::printable;

/// The values from `CONFIG SET`, by the parameter's canonical name.
#[derive(Debug, Default)]
pub(crate) struct ConfigOverrides(BTreeMap<&'static str, ConfigUpdate>);

impl ConfigOverrides {
    /// Applies an update and propagates it, unless this member has a newer one or the value is invalid.
    pub(crate) fn adopt(&mut self, router: &mut Router, config_update: ConfigUpdate) {
        let Some(parameter) = Parameter::find(config_update.name.as_bytes()) else { return };
        // Updates are ordered by version. The value breaks a tie, so that all members choose the same one.
        let is_new = self.0.get(parameter.name()).is_none_or(|known| *known < config_update);
        if !is_new {
            return;
        }
        if parameter.set(&mut router.settings, &config_update.value).is_ok() {
            router.configure_leaders();
            gossip(router, &config_update);
            self.0.insert(parameter.name(), config_update);
            for group in router.led_groups() {
                self.configure_store(router, group);
            }
        }
    }

    /// Passes an assigned policy or limit to this member's replica of the group, which evicts while it leads.
    pub(crate) fn configure_store(&self, router: &mut Router, group: GroupId) {
        if self.0.contains_key(POLICY.name()) || self.has_maxmemory() {
            router.effects.push(Effect::Eviction(group));
        }
    }

    pub(crate) fn has_maxmemory(&self) -> bool {
        self.0.contains_key(MAXMEMORY.name())
    }

    pub(crate) fn gossip_all(&self, router: &mut Router) {
        for config_update in self.0.values() {
            gossip(router, config_update);
        }
    }
}

impl Clients {
    pub(super) fn config_command(
        &mut self,
        conn: &mut Connection,
        subcommand: &str,
        operands: &[&[u8]],
    ) -> Result<(), Stop> {
        match subcommand {
            "get" => self.config_get(conn, operands),
            "set" => self.config_set(conn, operands)?,
            "resetstat" => self.reset_statistics(conn)?,
            _ => return Err("UNSUPPORTED CONFIG REWRITE; edit the configuration of each member".into()),
        }
        Ok(())
    }

    fn config_get(&self, conn: &mut Connection, patterns: &[&[u8]]) {
        let patterns: Vec<_> = patterns.iter().map(|pattern| keyword(pattern)).collect();
        let is_wanted = |name: &&str| patterns.iter().any(|glob| glob_match(glob.as_bytes(), name.as_bytes()));
        let mut found = Vec::new();
        for parameter in PARAMETERS {
            found.extend(
                parameter.names().filter(is_wanted).map(|name| (name, parameter.get(&self.router.settings, conn))),
            );
        }
        let out = &mut conn.reply();
        out.map(found.len());
        for (name, value) in &found {
            text_field(out, name, value);
        }
    }

    /// `CONFIG SET`. Like a subscription, it is confirmed once the leaders that can be reached know of it.
    fn config_set(&mut self, conn: &mut Connection, operands: &[&[u8]]) -> Result<(), Stop> {
        // The handler runs again after each leader's response, and must not assign twice. `await_leaders` sets
        // `withholds_output`, so the flag is false only in the first run.
        if conn.multi.is_some() || !conn.pending.withholds_output {
            for (name, value) in validate(self.router.settings.clone(), conn, operands)? {
                let next = self.config_overrides.0.get(name).map_or(0, |last| last.version.saturating_add(1));
                self.on_config_update(ConfigUpdate {
                    version: next.max(self.router.time.unix_ms),
                    name: name.into(),
                    value,
                });
            }
        }
        // Handlers cannot wait inside a transaction. `optional` makes the wait short, and its failure no error.
        if conn.multi.is_none() {
            conn.pending.optional = true;
            self.await_leaders(conn)?;
        }
        conn.reply().ok();
        Ok(())
    }
}

/// Tries all pairs on a copy of the settings, and returns them in their canonical form.
fn validate(
    mut candidate: Settings,
    conn: &Connection,
    operands: &[&[u8]],
) -> Result<BTreeMap<&'static str, String>, Stop> {
    let (pairs, []) = operands.as_chunks() else { return Err(SYNTAX.into()) };
    let mut valid = BTreeMap::new();
    for [name, value] in pairs {
        let shown = printable(name);
        let value = printable(value);
        let failed =
            |reason: &str| format!("ERR CONFIG SET failed (possibly related to argument '{shown}') - {reason}");
        let unknown = || format!("ERR Unknown option or number of arguments for CONFIG SET - '{shown}'");
        let parameter = Parameter::find(name).ok_or_else(unknown)?;
        // Setting a fixed parameter to the value that it has is not an error.
        if value != parameter.get(&candidate, conn) {
            parameter.set(&mut candidate, &value).map_err(|reason| failed(&reason))?;
        }
        if valid.insert(parameter.name(), parameter.get(&candidate, conn)).is_some() {
            return Err(failed("duplicate parameter").into());
        }
    }
    Ok(valid)
}

/// Sends an update over all of this member's links.
fn gossip(router: &mut Router, config_update: &ConfigUpdate) {
    for group in router.groups() {
        if router.by_group[group].uplink.is_some() {
            router.send_to_leader(group, ToLeader::ConfigUpdate(config_update.clone()));
        }
        router.broadcast(group, &ToClients::ConfigUpdate(config_update.clone()));
    }
}
