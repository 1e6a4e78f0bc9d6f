//! `triune backup` and `triune restore` in pipelines, and with encryption.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::harness::{Cluster, Server, output};
use crate::redis::Redis;

#[test]
fn a_backup_goes_through_a_pipe_and_a_broken_pipe_leaves_nothing() {
    let (old, shell) = start();
    let mut new = Cluster::prepare_sized(SERVER, 1);
    let report = shell.run(&format!("backup - 2>report | tee whole | restore - --data-dir {}", new.data(0).display()));
    let saved = fs::read_to_string(old.dir().join("report")).unwrap();
    assert!(saved.contains(", taken at 20") && report.unwrap().starts_with(&saved.replace("output", "input")));
    new.bootstrap();
    assert_eq!(Redis::connect(&new.redis_addrs()[0]).call("STRLEN large"), ":3000001");
    shell.run("restore --check <(cat whole) && restore --check - <whole").unwrap();

    shell.assert_fails("backup - | head -c 1 >/dev/null", "Broken pipe");
    shell.assert_fails("backup - >/dev/full", "No space left");
    shell.assert_fails("backup nowhere/file", "No such file");
    shell.assert_fails("\"$TRIUNE\" backup - --endpoints 127.0.0.1:1 | restore --check -", "it is empty");
    for (input, message) in [
        ("head -c 2000000 whole", "incomplete: it has 2000000 of"),
        ("(head -c -1 whole; echo -n xy)", "checksum does not match"),
        ("yes", "neither a Triune backup"),
    ] {
        shell.assert_fails(&format!("{input} | restore - --data-dir new/m1"), message);
    }
    shell.assert_fails(
        "trap '' XFSZ; ulimit -f 100; cat whole | restore - --data-dir new",
        "cannot keep a temporary copy",
    );
    shell.assert_fails("restore m0 --check", "there is no backup at m0");
    assert_eq!(shell.run("echo *").unwrap(), "m0 m0.log report whole\n");

    for command in ["backup - --endpoints 127.0.0.1:1", "restore --check -"] {
        let on_terminal = format!("script -qec '\"$TRIUNE\" {command}' /dev/null </dev/null >&2");
        shell.assert_fails(&on_terminal, "it is a terminal");
    }
    if !cfg!(feature = "s3") {
        shell.assert_fails("backup s3://bucket/key", "without the feature s3");
    }
    if !cfg!(feature = "age") {
        shell.assert_fails(&format!("backup file --recipient {RECIPIENT}"), "without the feature age");
        shell.assert_fails("restore --check whole --identity whole", "without the feature age");
    }
}

#[cfg(feature = "age")]
#[test]
fn only_a_recipient_can_restore_an_encrypted_backup() {
    use age::secrecy::ExposeSecret as _;

    const IDENTITY: &str = "AGE-SECRET-KEY-1GQ9778VQXMMJVE8SK7J6VT8UJ4HDQAJUVSFCWCM02D8GEWQ72PVQ2Y5J33";
    let (old, shell) = start();
    fs::write(old.dir().join("key"), format!("# public key: {RECIPIENT}\n{IDENTITY}\n")).unwrap();
    fs::write(old.dir().join("other"), age::pq::Identity::generate().to_string().expose_secret()).unwrap();
    // The second backup replaces an encrypted one.
    let report = shell.run(&format!("backup - --recipient {RECIPIENT} >file && backup file --recipient {RECIPIENT}"));
    assert_eq!(shell.run("restore --check file --identity key"), Ok(report.unwrap()));
    shell.run("! grep -qa large file").unwrap();

    let mut new = Cluster::prepare_sized(SERVER, 1);
    shell.run(&format!("cat file | restore - --identity key --data-dir {}", new.data(0).display())).unwrap();
    new.bootstrap();
    assert_eq!(Redis::connect(&new.redis_addrs()[0]).call("STRLEN large"), ":3000001");

    for (command, message) in [
        ("restore file", "it is encrypted; pass the file with its private key as --identity"),
        ("restore file --identity other", "encrypted for other keys"),
        ("cat file /dev/zero | restore - --identity other", "encrypted for other keys"),
        ("restore file --identity m0.log", "cannot use the identity file m0.log"),
        ("restore file --identity /dev/null", "AGE-SECRET-KEY-"),
        ("head -c 100 file | restore - --identity key", "incomplete or corrupt"),
        ("head -c -1 file | restore - --identity key", "incomplete or corrupt"),
    ] {
        shell.assert_fails(&format!("{command} --data-dir new"), message);
    }
    let error = shell.run(&format!("backup new --recipient {IDENTITY}")).unwrap_err();
    assert!(error.contains("expected public keys") && !error.contains(IDENTITY), "{error}");
    shell.assert_fails("backup new --recipient ' '", "is blank");
    assert_eq!(shell.run("echo *").unwrap(), "file key m0 m0.log other\n");
}

/// Runs scripts in the directory of a cluster. They have the commands `backup` and `restore`.
struct Shell {
    dir: Box<Path>,
    endpoint: String,
}

impl Shell {
    fn run(&self, script: &str) -> Result<String, String> {
        let commands = format!(
            "backup() {{ \"$TRIUNE\" backup --endpoints {} \"$@\"; }}; restore() {{ \"$TRIUNE\" restore \"$@\"; }}",
            self.endpoint
        );
        let mut bash = Command::new("bash");
        bash.args(["-o", "pipefail", "-c", &format!("{commands}\n{script}")]);
        output(bash.current_dir(&self.dir).env("TRIUNE", env!("CARGO_BIN_EXE_triune")).env("TMPDIR", &*self.dir))
    }

    #[track_caller]
    fn assert_fails(&self, script: &str, message: &str) {
        let result = self.run(script);
        assert!(result.as_ref().is_err_and(|error| error.contains(message)), "{script}: {result:?}");
    }
}

/// Starts one member with more data than a pipe holds.
fn start() -> (Cluster, Shell) {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    cluster.bootstrap();
    assert_eq!(Redis::connect(&cluster.redis_addrs()[0]).call("SETRANGE large 3000000 x"), ":3000001");
    let shell = Shell { dir: cluster.dir().into(), endpoint: cluster.endpoints().remove(0) };
    (cluster, shell)
}

const SERVER: Server = Server::Triune { disk: "real" };
const RECIPIENT: &str = "age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa";
