//! The Rust API as an application uses it: members within this process.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, unreachable_pub, reason = "a test")]

mod admin;
mod backup;
#[path = "../harness/mod.rs"]
mod harness;
mod lifecycle;
mod own_store;
mod txn;

use std::fs;
use std::path::PathBuf;

use triune_node::{Config, Node, NodeBuilder, PlainStore, RowError, Rows};

/// A directory for the members of one test. It is removed unless the test fails.
struct Scratch(PathBuf);

impl Scratch {
    fn new() -> Self {
        Self(harness::scratch())
    }

    /// Returns the settings of a member on a new port.
    fn config(&self, name: &str) -> Config {
        Config::new(name, self.0.join(name)).peer_addr(free_addr())
    }

    fn node(&self, name: &str) -> NodeBuilder {
        Node::builder(self.config(name))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }
}

fn free_addr() -> String {
    format!("127.0.0.1:{}", harness::free_port())
}

/// An application's store with the ID `N`.
struct Counter<const N: u8>;

impl<const N: u8> PlainStore for Counter<N> {
    type Op = u64;
    type Query = ();
    type Reply = u64;
    type Error = RowError;

    const ID: u8 = N;

    fn apply(rows: &mut Rows, added: u64) -> Result<u64, RowError> {
        let sum = Self::read(rows, ())? + added;
        rows.insert_json("sum", &sum)?;
        Ok(sum)
    }

    fn read(rows: &Rows, (): ()) -> Result<u64, RowError> {
        Ok(rows.get_json("sum")?.unwrap_or(0))
    }
}

async fn assert_rejected(builder: NodeBuilder, text: &str) {
    let error = builder.start().await.unwrap_err();
    assert!(error.to_string().contains(text), "{error}");
    assert_eq!(error.kind(), triune_node::ErrorKind::Invalid, "{error}");
}
