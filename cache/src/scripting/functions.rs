//! `FUNCTION`. The catalog is one hidden key in group 0, and changes as if a script had written it.
//!
//! The catalog contains all function libraries. The commands run in a round, like scripts.
//!
//! A cluster client sends each change to every master, and fails if one of them does. The masters share the catalog, so
//! on the cluster port a change that has already been made succeeds.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use super::runtime::catalog::{Catalog, CatalogSize, read_dump};
use super::runtime::{Running, RunningFunction, header};
use super::session::Session;
use super::workspace::INTERRUPTED;
use super::{Engine, is_flush_mode};
use crate::messages::{DurableRequest, DurableResult, FIRST_GROUP, Mode};
use crate::model::databases::{CATALOG_DB, CATALOG_KEY};
use crate::model::error::{Error, Result};
use crate::model::families::args::keyword;
use crate::{Writer, encode_request};

/// The catalog as it was last seen.
#[derive(Debug, Default)]
pub(super) struct KnownCatalog {
    decoded: Arc<Catalog>,
    encoded: Bytes,
    /// The version of its key, or 0 if that is not known.
    version: u64,
    /// Whether this round has already read or written the catalog, so that this copy is up to date.
    pub(super) is_current: bool,
}

impl Engine {
    /// Includes every change that was acknowledged before the round began.
    pub(super) fn current_catalog(&mut self, session: &mut Session<'_>) -> Result<Arc<Catalog>> {
        if self.catalog.is_current {
            return Ok(Arc::clone(&self.catalog.decoded));
        }
        if session.group == FIRST_GROUP {
            let known = &self.catalog.encoded;
            let if_changed = |encoded: Option<&[u8]>| {
                Some(encoded.unwrap_or_default()).filter(|encoded| known != encoded).map(<[u8]>::to_vec)
            };
            if let Some(encoded) = session.workspace.string(CATALOG_DB, CATALOG_KEY, if_changed).ok_or(INTERRUPTED)? {
                self.adopt(&encoded)?;
            }
        } else {
            self.read_catalog(session)?;
        }
        self.catalog.is_current = true;
        Ok(Arc::clone(&self.catalog.decoded))
    }

    pub(super) fn running_function(&self, session: &Session<'_>, name: &str, args: &[&[u8]]) -> Running {
        let shortened: Vec<_> = args.iter().take(32).map(|arg| arg.get(..128).unwrap_or(arg)).collect();
        let mut command = Vec::new();
        encode_request(&shortened, &mut command);
        let function =
            Some(RunningFunction { name: name.to_owned(), command, catalog_size: self.catalog.decoded.size() });
        Running { job: session.job, function, ..Running::default() }
    }

    pub(super) fn manage_functions(
        &mut self,
        session: &mut Session<'_>,
        subcommand: &str,
        operands: &[&[u8]],
        out: &mut Writer<'_>,
    ) -> Result {
        let mut catalog = Catalog::clone(&*self.current_catalog(session)?);
        match (subcommand, operands) {
            ("list", _) => catalog.list(operands, out)?,
            ("dump", _) => out.bulk(&catalog.dump()),
            ("stats", _) => write_idle_stats(catalog.size(), out),
            ("load" | "restore", _) if !session.has_capacity() => return Err(Error::OOM),
            ("load", [options @ .., code]) => {
                if let Some(option) = options.iter().find(|option| !option.eq_ignore_ascii_case(b"replace")) {
                    return Err(Error::join(&[b"ERR Unknown option given: ", option]));
                }
                let (name, _) = header::of_library(code)?;
                let is_repeated = session.mode == Mode::Cluster && catalog.has_code(code);
                if catalog.remove(name.as_bytes()) && options.is_empty() && !is_repeated {
                    return Err(format!("ERR Library '{name}' already exists").into());
                }
                self.save(session, catalog, vec![Bytes::copy_from_slice(code)])?;
                out.bulk(name.as_bytes());
            }
            _ => {
                let added = remove_libraries(&mut catalog, session.mode, subcommand, operands)?;
                self.save(session, catalog, added)?;
                out.ok();
            }
        }
        Ok(())
    }

    fn save(&mut self, session: &mut Session<'_>, mut catalog: Catalog, added: Vec<Bytes>) -> Result {
        let load = |code| catalog.add(self.runtime.load_library(self.rng.next(), code, session)?);
        added.into_iter().try_for_each(load).inspect_err(|_| self.runtime.retain_libraries(&self.catalog.decoded))?;
        if session.group != FIRST_GROUP {
            return Err(Error::new(
                "UNSUPPORTED functions cannot be changed in a transaction with keys outside group 0",
            ));
        }
        let encoded = catalog.encode_to_vec();
        let command: &[&[u8]] =
            if encoded.is_empty() { &[b"del", CATALOG_KEY] } else { &[b"set", CATALOG_KEY, &encoded] };
        session.workspace.write(CATALOG_DB, command);
        self.adopt(&encoded)
    }

    fn read_catalog(&mut self, session: &mut Session<'_>) -> Result {
        // The leader of group 0 acknowledges every change, and only after its own replica has applied it.
        let request =
            DurableRequest::Catalog { known: self.catalog.version, linearizable: session.group != FIRST_GROUP };
        let (version, encoded) = match session.host.durable(FIRST_GROUP, request) {
            DurableResult::Catalog(version, encoded) => (version, encoded),
            DurableResult::Rejected(error) => return Err(error.into()),
            _ => return Err(UNREADABLE),
        };
        if let Some(encoded) = encoded {
            self.adopt(&encoded)?;
        }
        self.catalog.version = version;
        Ok(())
    }

    fn adopt(&mut self, encoded: &[u8]) -> Result {
        if self.catalog.encoded != encoded {
            let encoded = Bytes::copy_from_slice(encoded);
            let decoded = Arc::new(Catalog::decode(encoded.clone()).map_err(|_| UNREADABLE)?);
            self.runtime.retain_libraries(&decoded);
            self.catalog = KnownCatalog { decoded, encoded, version: 0, is_current: true };
        }
        Ok(())
    }
}

/// The first half of `DELETE`, `FLUSH` and `RESTORE`. Returns the code of the libraries to add.
fn remove_libraries(catalog: &mut Catalog, mode: Mode, subcommand: &str, operands: &[&[u8]]) -> Result<Vec<Bytes>> {
    let mut added = Vec::new();
    match (subcommand, operands) {
        ("delete", [name]) if catalog.remove(name) || mode == Mode::Cluster => {}
        ("delete", _) => return Err(Error::new("ERR Library not found")),
        ("flush", _) if is_flush_mode(operands) => catalog.libraries.clear(),
        ("flush", [_]) => return Err(Error::new("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")),
        ("restore", [payload] | [payload, _]) => {
            added = read_dump(payload)?;
            match &*keyword(operands.get(1).copied().unwrap_or(b"append")) {
                b"append" => added.retain(|code| mode == Mode::Standalone || !catalog.has_code(code)),
                b"flush" => catalog.libraries.clear(),
                b"replace" => {
                    for code in &added {
                        catalog.remove(header::of_library(code)?.0.as_bytes());
                    }
                }
                _ => return Err(WRONG_POLICY),
            }
        }
        _ => {
            let problem = "unknown subcommand or wrong number of arguments";
            return Err(format!("ERR {problem} for '{subcommand}'. Try FUNCTION HELP.").into());
        }
    }
    Ok(added)
}

/// Replies to `FUNCTION STATS` while a function runs.
pub(crate) fn write_stats(function: &RunningFunction, duration_ms: u64, out: &mut Writer<'_>) {
    out.map(2);
    out.bulk(b"running_script");
    out.map(3);
    out.bulk(b"name");
    out.bulk(function.name.as_bytes());
    out.bulk(b"command");
    out.raw(&function.command);
    out.bulk(b"duration_ms");
    out.int(duration_ms as i64);
    write_engines(function.catalog_size, out);
}

fn write_idle_stats(size: CatalogSize, out: &mut Writer<'_>) {
    out.map(2);
    out.bulk(b"running_script");
    out.null();
    write_engines(size, out);
}

fn write_engines(size: CatalogSize, out: &mut Writer<'_>) {
    out.bulk(b"engines");
    out.map(1);
    out.bulk(b"LUA");
    out.map(2);
    out.bulk(b"libraries_count");
    out.count(size.libraries);
    out.bulk(b"functions_count");
    out.count(size.functions);
}

const UNREADABLE: Error = Error::new("REJECTED the stored functions cannot be read");
const WRONG_POLICY: Error =
    Error::new("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.");
