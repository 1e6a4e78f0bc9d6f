//! Tests of the keyspace and its replicas through their public interface.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "a test")]

mod acl;
mod blocks;
mod commands;
mod complexity;
mod costs;
mod differential;
mod durable;
mod fills;
mod fragments;
mod gate;
mod grammar;
mod limits;
mod loans;
mod marks;
mod memory;
mod packed;
mod receipts;
mod sockets;
mod txn;
mod work;

use triune_cache::internal::{Command, Protocol, Writer, encode_request};
use triune_cache::testing::{Call, Keyspace, Outcome};

/// A keyspace with the state of one connection.
struct Client {
    keyspace: Keyspace,
    db: u8,
    now_ms: u64,
    protocol: Protocol,
    in_multi: bool,
}

impl Client {
    fn new(seed: u64) -> Self {
        Self { keyspace: Keyspace::new(seed), db: 0, now_ms: 1_000, protocol: Protocol::Resp2, in_multi: false }
    }

    /// Runs commands that are separated by semicolons, and returns the replies with spaces for line breaks.
    fn run(&mut self, commands: &str) -> String {
        let replies = commands.split("; ").flat_map(|command| self.call(&command.split(' ').collect::<Vec<_>>()));
        readable(&replies.collect::<Vec<_>>())
    }

    fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Vec<u8> {
        let args = &slices(words);
        let mut reply = Vec::new();
        let Self { db, now_ms, in_multi, protocol, .. } = *self;
        let mut out = Writer::new(&mut reply, protocol);
        let call = Command::resolve(args).map(|command| Call { command, args, db, now_ms, in_multi });
        match call.map(|call| self.keyspace.execute(call, &mut out)) {
            Ok(Outcome::Done) => {}
            Ok(Outcome::Blocked { timeout_ms }) => out.simple(&format!("blocked {timeout_ms}")),
            Err(error) => out.error(error),
        }
        reply
    }
}

fn slices(words: &[impl AsRef<[u8]>]) -> Vec<&[u8]> {
    words.iter().map(AsRef::as_ref).collect()
}

fn request(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_request(&slices(words), &mut bytes);
    bytes
}

fn readable(reply: &[u8]) -> String {
    String::from_utf8_lossy(reply).trim_end().replace("\r\n", " ")
}

/// The seeds of a run: `SEEDS` of them, or `default` if that is not set, from `SEED` on.
fn seeds(default: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse().unwrap());
    let first = number("SEED").unwrap_or(0);
    first..first + number("SEEDS").unwrap_or(default)
}
