//! Runs the program. The searches here are short and have fixed seeds; `.ci/long` has the long ones.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

mod command;
#[cfg(feature = "mutants")]
mod mutants;
mod regressions;
mod seeds;

use std::process::{Command, Stdio};

const CONSENSUS: [&str; 3] = ["raft", "paxos", "zab"];

/// The result of one run of the program.
#[derive(Debug, PartialEq, Eq)]
struct Run {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

/// Runs the program in a directory for temporary files.
fn simulate(arguments: &str) -> Run {
    let mut command = Command::new(env!("CARGO_BIN_EXE_triune-simulator"));
    command.args(arguments.split_whitespace()).current_dir(env!("CARGO_TARGET_TMPDIR")).stdin(Stdio::null());
    command.env("RUST_BACKTRACE", "0");
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Run { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
}

/// Returns the output of a command that must succeed.
fn passes(arguments: &str) -> String {
    let Run { code, stdout, stderr } = simulate(arguments);
    assert!(code == Some(0) && stderr.is_empty(), "{arguments}: exit code {code:?}\n{stdout}{stderr}");
    stdout
}

/// Reads and removes a picture that the program has written.
fn take_picture(name: &str) -> String {
    let path = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let picture = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    picture
}
