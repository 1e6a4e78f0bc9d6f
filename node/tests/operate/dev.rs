//! `triune dev` with a command or `--free-ports`. `tests/operations/test_dev.py` has terminals, containers and real clients.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use triune_cache::DATABASES;

use crate::harness::{TIMEOUT, output, scratch, until};
use crate::redis::Redis;

#[test]
fn the_command_has_the_addresses_and_the_standard_streams() {
    let tmp = Tmp::new();
    let script = r#"triune topic create t >/dev/null && triune produce t && triune status >/dev/null &&
        triune consume t --brokers "$KAFKA_BOOTSTRAP_SERVERS" && redis-cli -u "$REDIS_URL" kv.put k v >/dev/null &&
        etcdctl get k --print-value-only && test "$ETCD_ENDPOINTS" = "$ETCDCTL_ENDPOINTS" && echo error >&2"#;
    let mut command = tmp.script(&["--log-level=error"], script);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"input\n").unwrap();
    let done = child.wait_with_output().unwrap();
    assert!(done.status.success() && done.stdout == b"input\nv\n" && done.stderr == b"error\n", "{done:?}");
    assert!(tmp.is_empty());
}

#[test]
fn a_script_can_wait_for_the_ready_line() {
    let tmp = Tmp::new();
    let mut child = tmp.dev(&["--free-ports"]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || lines.map(Result::unwrap).try_for_each(|line| sender.send(line)));
    let is_ready = std::iter::from_fn(|| receiver.recv_timeout(TIMEOUT).ok()).any(|it| it.contains("Triune is ready"));
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    child.wait().unwrap();
    assert!(is_ready);
}

#[test]
fn a_transaction_across_stores_commits_in_every_database() {
    let tmp = Tmp::new();
    // The cluster ends with its command, which ends with its input.
    let mut command = tmp.script(&[], "echo $REDIS_HOST:$REDIS_PORT; cat");
    let (mut child, addr) = first_line(command.stdin(Stdio::piped()));
    let mut redis = Redis::connect(&addr);
    for db in 0..DATABASES {
        let replies = redis.call(&format!("SELECT {db};MULTI;HSET c a 1;MQ.PRODUCE t k v PARTITION 0;EXEC"));
        assert_eq!(replies, format!("+OK +OK +QUEUED +QUEUED *2 :1 *2 :0 :{db}"));
    }
    drop(child.stdin.take());
    assert!(child.wait().unwrap().success());
}

#[test]
fn the_exit_status_is_that_of_the_command() {
    let tmp = Tmp::new();
    let status = |arguments: &[&str]| tmp.dev(arguments).output().unwrap().status;
    assert_eq!(status(&["--", "sh", "-c", "exit 7"]).code(), Some(7));
    assert_eq!(status(&["--", "sh", "-c", "kill -9 $$"]).code(), Some(137));
    assert_eq!(status(&["--", "sh", "-c", "kill -INT $$"]).signal(), Some(libc::SIGINT));
    assert_eq!(status(&["--", "/dev/null"]).code(), Some(126));
    assert_eq!(status(&["--", "no-such-program"]).code(), Some(127));
    assert_eq!(status(&["--root-password-file=/nonexistent", "--", "true"]).code(), Some(125));
    assert!(tmp.is_empty());
}

#[test]
fn the_member_serves_while_the_command_handles_a_signal() {
    let tmp = Tmp::new();
    for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
        let script = r#"trap 'triune topic create t && exit 3' TERM INT HUP; echo ready; while :; do sleep 0.1; done"#;
        let (mut child, _) = first_line(&mut tmp.script(&[], script));
        kill_process(Pid::from_child(&child), signal).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(3), "{signal:?}");
        assert!(tmp.is_empty());
    }
}

#[test]
fn the_command_inherits_ignored_signals_and_the_limit_on_open_files() {
    let inner = "trap '' HUP; ulimit -Sn 900; triune dev -- sh -c 'kill -HUP $$; ulimit -Sn'";
    assert_eq!(output(&mut Tmp::new().script(&[], inner)).unwrap(), "900\n");
}

#[test]
fn kill_9_leaves_no_process_and_no_directory() {
    let tmp = Tmp::new();
    let (mut child, grandchild) = first_line(&mut tmp.script(&[], "sleep 600 & echo $!; wait"));
    assert!(!tmp.is_empty());
    child.kill().unwrap();
    child.wait().unwrap();
    until("everything is gone", || (has_ended(&grandchild) && tmp.is_empty()).then_some(()));
}

#[test]
fn a_background_process_ends_with_the_command() {
    let tmp = Tmp::new();
    let (mut child, grandchild) = first_line(&mut tmp.script(&[], "sleep 600 & echo $!"));
    assert!(child.wait().unwrap().success());
    until("the process has ended", || has_ended(&grandchild).then_some(()));
}

#[test]
fn a_closed_port_has_no_variable_even_if_one_is_inherited() {
    let tmp = Tmp::new();
    let mut command = tmp.script(&["--listeners=kafka"], "echo ${REDIS_URL-unset} ${ETCDCTL_CACERT-unset}");
    command.env("REDIS_URL", "redis://production").env("ETCDCTL_CACERT", "ca.pem");
    assert_eq!(output(&mut command).unwrap(), "unset unset\n");
}

#[test]
fn a_nested_run_ignores_the_variables_of_other_clusters() {
    let tmp = Tmp::new();
    let script = "triune topic create outer >/dev/null && triune dev -- triune topic list --json";
    let mut command = tmp.script(&["--tls", "--tls-client-auth=true", "--members=3"], script);
    let inherited = [("NAME", "x"), ("DATA_DIR", "/dev/null"), ("CONFIG", "/nonexistent"), ("USER", "nobody")];
    command.envs(inherited.map(|(name, value)| (format!("TRIUNE_{name}"), value)));
    assert_eq!(output(&mut command).unwrap().trim(), "[]");
    assert!(tmp.is_empty());
}

#[test]
fn a_command_can_read_a_backup() {
    let tmp = Tmp::new();
    let backup = scratch().join("backup");
    let save = format!("etcdctl put k v && triune backup {}", backup.display());
    output(&mut tmp.script(&[], &save)).unwrap();
    let mut read = tmp.script(&["--from", backup.to_str().unwrap()], "etcdctl get k --print-value-only");
    assert_eq!(output(&mut read).unwrap(), "v\n");
    assert!(tmp.is_empty());
    fs::remove_dir_all(backup.parent().unwrap()).unwrap();
}

#[test]
fn concurrent_runs_print_their_own_open_ports_as_json() {
    let tmp = Tmp::new();
    let start = || first_line(&mut tmp.dev(&["--free-ports", "--json", "--listeners=redis,kafka"]));
    let runs = std::thread::scope(|scope| [(); 3].map(|()| scope.spawn(start)).map(|run| run.join().unwrap()));
    let mut addrs = BTreeSet::new();
    for (mut child, line) in runs {
        let mut variables: BTreeMap<String, String> = serde_json::from_str(&line).unwrap();
        let [host, port] = ["REDIS_HOST", "REDIS_PORT"].map(|name| variables.remove(name).unwrap_or_default());
        let is_open = |value: &String| TcpStream::connect(value.trim_start_matches("redis://")).is_ok();
        let are_open = variables.values().all(is_open);
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        assert!(child.wait().unwrap().success());
        assert!(are_open && variables.keys().eq(["KAFKA_BOOTSTRAP_SERVERS", "REDIS_URL"]), "{line}");
        assert_eq!(variables["REDIS_URL"], format!("redis://{host}:{port}"));
        addrs.extend(variables.into_values());
    }
    assert_eq!(addrs.len(), 6);
    assert!(tmp.is_empty());
}

#[test]
fn a_member_that_prints_json_to_a_pipe_ends_with_its_parent() {
    let tmp = Tmp::new();
    let mut command = Command::new("sh");
    command.args(["-c", r#""$0" dev --free-ports --json & wait"#, env!("CARGO_BIN_EXE_triune")]).env("TMPDIR", &tmp.0);
    let (mut parent, _) = first_line(&mut command);
    assert!(!tmp.is_empty());
    parent.kill().unwrap();
    parent.wait().unwrap();
    until("the member has deleted its data", || tmp.is_empty().then_some(()));
}

#[test]
fn contradicting_options_are_rejected() {
    let tmp = Tmp::new();
    for (line, expected) in [
        ("--data-dir=d -- true", "node.data_dir (flag) cannot be used with a command or --free-ports"),
        ("--free-ports --port-offset=1", "node.port_offset (flag) cannot be used"),
        ("--fresh -- true", "'--fresh' cannot be used with"),
        ("--json -- true", "'--json' cannot be used with"),
        ("--members=1 --", "a command must follow `--`"),
        ("pytest", "unexpected argument 'pytest'"),
        ("--listen-host=0.0.0.0", "TLS (--tls) and authentication (--root-password-file). Alternatively"),
        ("--kafka-advertise=localhost:1", "add --members 1"),
    ] {
        let error = output(&mut tmp.dev(&Vec::from_iter(line.split(' ')))).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
    let error = output(tmp.dev(&["--", "true"]).env("TMPDIR", "/nonexistent")).unwrap_err();
    assert!(error.contains("/nonexistent; set TMPDIR"), "{error}");
    assert!(tmp.is_empty());
}

/// The `TMPDIR` and the working directory of a test's runs.
struct Tmp(PathBuf);

impl Tmp {
    fn new() -> Self {
        Self(scratch())
    }

    /// `triune dev` without a terminal and with default signal handling, however the tests were started.
    fn dev(&self, arguments: &[&str]) -> Command {
        let binary = PathBuf::from(env!("CARGO_BIN_EXE_triune"));
        let path = format!("{}:{}", binary.parent().unwrap().display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("setsid");
        command.args(["env", "--default-signal"]).arg(binary).arg("dev").args(arguments);
        command.env("TMPDIR", &self.0).env("PATH", path).current_dir(&self.0);
        command
    }

    fn script(&self, options: &[&str], script: &str) -> Command {
        self.dev(&[options, &["--", "sh", "-c", script]].concat())
    }

    fn is_empty(&self) -> bool {
        fs::read_dir(&self.0).unwrap().next().is_none()
    }
}

impl Drop for Tmp {
    fn drop(&mut self) {
        let _not_empty = fs::remove_dir(&self.0);
    }
}

/// A zombie counts as ended. It has no command line.
fn has_ended(pid: &str) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty()
}

/// Starts `command`, and waits for the first line of its output. The pipe stays open.
fn first_line(command: &mut Command) -> (Child, String) {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(child.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    (child, line)
}
