//! A new user's first minutes: the commands that `triune dev` prints, a port in use, a client at the wrong port.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::harness::{free_ports_offset, scratch};

const TRIUNE: &str = env!("CARGO_BIN_EXE_triune");

/// A `triune dev` process that is ready or has exited. It is killed on drop.
struct Dev {
    child: Child,
    lines: Vec<String>,
    log: PathBuf,
}

impl Dev {
    /// Runs a shell command in `dir`, with its stderr in the file `log`.
    fn run(dir: &Path, log: &str, command: &str) -> Self {
        let (log, mut shell) = (dir.join(log), Command::new("/bin/sh"));
        shell.args(["-c", &format!("exec {command}")]).current_dir(dir).env_clear();
        let mut child = shell.stdout(Stdio::piped()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().take(4).map(Result::unwrap).collect();
        Self { child, lines, log }
    }

    fn stderr(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn dev_prints_only_commands_and_they_work_with_unmodified_clients() {
    run_printed_commands("");
}

#[test]
fn the_commands_of_dev_work_with_mutual_tls() {
    run_printed_commands("--tls --tls-client-auth");
}

#[test]
fn the_commands_of_dev_work_with_tls_and_a_password() {
    run_printed_commands("--members 1 --tls --root-password-file password");
}

fn run_printed_commands(flags: &str) {
    let dir = scratch();
    fs::write(dir.join("password"), "two words\n").unwrap();
    let dev = Dev::run(&dir, "log", &format!("'{TRIUNE}' dev {flags} --port-offset {}", free_ports_offset()));
    let notes = dev.stderr();
    assert_eq!(notes.contains("This is a debug build"), cfg!(debug_assertions), "{notes}");
    assert!(notes.contains("The console is at http"), "{notes}");
    assert!(notes.contains("export TRIUNE_ENDPOINTS="), "{notes}");
    assert_eq!(notes.lines().count(), 3 + usize::from(cfg!(debug_assertions)), "{notes}");
    let run = |line: &str| {
        let mut shell = Command::new("timeout");
        let output = shell.args(["90", "sh", "-c", line]).env("ETCDCTL_COMMAND_TIMEOUT", "60s").output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}\n{}", dev.stderr());
        String::from_utf8(output.stdout).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let outputs: Vec<_> = dev.lines.iter().map(|line| run(line)).collect();
    assert_eq!(outputs, ["OK", "OK", "world", "OK QUEUED QUEUED QUEUED QUEUED OK 3 OK 0 1"]);

    assert_eq!(run(&dev.lines[0].replace("put hello world", "get hello")), "hello txn");
    assert_eq!(run(&dev.lines[1].replace("set hello world", "get hello")), "txn");
    assert_eq!(run(dev.lines[2].split_once("&&").unwrap().1), "world txn");
    drop(dev);
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn a_second_dev_names_the_taken_port_and_prints_a_command_that_works() {
    // The suggested ports cannot be reserved in advance, so stay below the range that the other tests use.
    let (dir, offset) = (scratch(), 300 + std::process::id() % 300);
    let command = format!("'{TRIUNE}' dev --members 1 --port-offset {offset}");
    let first = Dev::run(&dir, "first", &command);
    assert_eq!(first.lines.len(), 4, "{}", first.stderr());

    let message = Dev::run(&dir, "second", &command).stderr();
    assert!(message.contains(&format!("port {} (peer) is in use", 2380 + offset)), "{message}");
    let third = Dev::run(&dir, "third", message.trim_end().lines().last().unwrap());
    assert_eq!(third.lines.len(), 4, "{message}{}", third.stderr());
    drop((first, third));
    fs::remove_dir_all(dir).unwrap();
}
