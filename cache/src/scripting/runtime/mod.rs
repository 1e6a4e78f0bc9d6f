//! Compiles and runs Lua scripts and functions. Their commands go to a [`Host`], which `scripting/` provides.
//!
//! A script is identified by the SHA-1 of its source. Function libraries are stored in the [`Catalog`]. `lua/` contains
//! the interpreter.

pub(crate) mod catalog;
mod control;
pub(crate) mod header;
#[cfg_attr(not(feature = "lua"), path = "no_lua.rs")]
mod lua;
mod sources;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::Nanos;

use self::catalog::{Catalog, Library, Signature};
pub(crate) use self::control::{Control, Running, RunningFunction};
use self::header::ScriptFlags;
pub(crate) use self::lua::sha1;
use self::lua::{Compiled, Interpreter};
pub(crate) use self::sources::Sources;
use crate::messages::Capacities;
use crate::model::error::{Error, Result};
use crate::{Command, Writer};

/// An interpreter with what it has compiled. All of that can be dropped at any time and is rebuilt from the sources.
#[derive(Debug, Default)]
pub(crate) struct Runtime {
    pub(crate) sources: Sources,
    interpreter: Option<Interpreter>,
    /// The compiled scripts, by SHA-1.
    scripts: BTreeMap<String, Compiled>,
    /// The compiled functions, by [`Library::id`] and then by name.
    libraries: BTreeMap<u64, BTreeMap<String, Compiled>>,
}

/// What a running script can reach.
pub(crate) trait Host {
    /// Runs a command, and writes exactly one reply into the empty buffer.
    fn call(&mut self, args: &[&[u8]], out: &mut Writer<'_>);
    fn allows(&self, command: &Command, args: &[&[u8]]) -> bool;
    fn log(&mut self, level: u8, line: String);
    /// Monotonic time.
    fn now(&self) -> Nanos;
    fn control(&self) -> Arc<Control>;
}

/// One call of a script or a function.
pub(crate) struct Invocation<'a> {
    /// The name of a function, or the SHA-1 of a script.
    pub(crate) name: &'a str,
    /// The library of a function. `None` for a script.
    pub(crate) library: Option<&'a Library>,
    pub(crate) keys: &'a [&'a [u8]],
    pub(crate) args: &'a [&'a [u8]],
    /// The seed of `math.random`.
    pub(crate) seed: u64,
}

impl Runtime {
    /// Compiles and keeps a script. Returns its SHA-1.
    pub(crate) fn add_script(&mut self, source: &[u8]) -> Result<String> {
        let sha = sha1(source);
        self.compile(&sha, source)?;
        for evicted in self.sources.insert(&sha, source, Capacities::SCRIPT_BYTES_DEFAULT) {
            self.scripts.remove(&evicted);
        }
        Ok(sha)
    }

    /// Prepares a cached script for [`Self::call`]. Returns its flags if it has a shebang line.
    pub(crate) fn find_script(&mut self, sha: &str) -> Result<Option<ScriptFlags>> {
        let source = self.sources.get(sha).ok_or(NO_SCRIPT)?;
        self.compile(sha, &source)?;
        Ok(header::of_script(&source)?.0)
    }

    pub(crate) fn flush_scripts(&mut self) {
        self.sources = Sources::default();
        self.scripts.clear();
    }

    /// Runs the code of a library to find its functions.
    pub(crate) fn load_library(&mut self, id: u64, code: Bytes, host: &mut dyn Host) -> Result<Library> {
        let (name, body) = header::of_library(&code)?;
        let loaded = self.interpreter.get_or_insert_with(Interpreter::new).load(body, host)?;
        if loaded.is_empty() {
            return Err(Error::new("ERR No functions registered"));
        }
        let functions = loaded.iter().map(|(signature, _)| signature.clone()).collect();
        self.libraries.insert(id, loaded.into_iter().map(|(signature, code)| (signature.name, code)).collect());
        Ok(Library { id, name, code, functions })
    }

    pub(crate) fn retain_libraries(&mut self, catalog: &Catalog) {
        self.libraries.retain(|id, _| catalog.libraries.iter().any(|library| library.id == *id));
    }

    /// Runs a script or a function, and writes one reply unless it fails. A library is compiled first if need be.
    pub(crate) fn call(&mut self, call: &Invocation<'_>, host: &mut dyn Host, out: &mut Writer<'_>) -> Result {
        if let Some(library) = call.library.filter(|library| !self.libraries.contains_key(&library.id)) {
            self.load_library(library.id, library.code.clone(), host)?;
        }
        // A function is looked up in its library, and a script among the scripts.
        let compiled = call.library.and_then(|library| self.libraries.get(&library.id)).unwrap_or(&self.scripts);
        let (interpreter, code) = self.interpreter.as_ref().zip(compiled.get(call.name)).ok_or(NO_FUNCTION)?;
        interpreter.call(code, call, host, out);
        Ok(())
    }

    /// Frees garbage, or drops an interpreter that must not be used again. Call it after each command.
    pub(crate) fn collect_garbage(&mut self) {
        let Some(interpreter) = &self.interpreter else { return };
        if !interpreter.collect_garbage() {
            self.interpreter = None;
            self.scripts.clear();
            self.libraries.clear();
        }
    }

    fn compile(&mut self, sha: &str, source: &[u8]) -> Result {
        if !self.scripts.contains_key(sha) {
            let code = self.interpreter.get_or_insert_with(Interpreter::new).compile(header::of_script(source)?.1)?;
            self.scripts.insert(sha.to_owned(), code);
        }
        Ok(())
    }
}

pub(crate) const KILLED: &str = "ERR Script killed by user with SCRIPT KILL...";
pub(crate) const NO_FUNCTION: Error = Error::new("ERR Function not found");
const NO_SCRIPT: Error = Error::new("NOSCRIPT No matching script. Please use EVAL.");
pub(crate) const SOURCE_BYTES_MAX: usize = 4 << 20;
