//! What `triune status --check` knows, and what its exit status says about a restart.

use std::fs;
use std::process::Command;

use crate::harness::{Cluster, Server, until};

const SERVER: Server = Server::Triune { disk: "real" };
const WARNINGS: i32 = 3;
pub const RESTART_UNSAFE: i32 = 4;

/// Returns the exit status and the output of `triune status --check` at the first member.
pub fn check(cluster: &Cluster, flags: &[&str]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_triune"));
    command.args(["status", "--check", "--endpoints", &cluster.endpoints()[0]]).args(flags);
    let output = command.current_dir(cluster.dir()).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Waits for this exit status, and returns the output.
pub fn await_check(cluster: &Cluster, flags: &[&str], expected: i32) -> String {
    until(&format!("the exit status is {expected}"), || {
        let (code, text) = check(cluster, flags);
        (code == expected).then_some(text)
    })
}

#[test]
fn different_settings_are_a_warning_and_a_stopped_member_makes_a_restart_unsafe() {
    let mut cluster = Cluster::prepare(SERVER);
    let archive = cluster.dir().join("archive");
    fs::create_dir(&archive).unwrap();
    let configure = |cluster: &mut Cluster, at, policy, timeout, budget| {
        cluster.env(at, "TRIUNE_ARCHIVE", &archive);
        cluster.env(at, "TRIUNE_MAXMEMORY_POLICY", policy);
        cluster.env(at, "TRIUNE_MQ_TRANSACTION_TIMEOUT_MAX", timeout);
        cluster.env(at, "TRIUNE_MEMORY_BUDGET", budget);
    };
    configure(&mut cluster, 0, "allkeys-lru", "2h", "1GiB");
    configure(&mut cluster, 1, "allkeys-lru", "120m", "2GiB");
    cluster.bootstrap();

    let text = await_check(&cluster, &[], WARNINGS);
    let differences = "--archive is a directory on m0, m1 and unset on m2; \
        --maxmemory-policy is allkeys-lru on m0, m1 and noeviction on m2; \
        --mq-transaction-timeout-max is 2h on m0, m1 and 1h on m2. Correct";
    assert!(text.contains(&format!("settings differ (reported by m0)\n  {differences}")), "{text}");
    let series = r#"triune_setting_info{setting="--maxmemory-policy",value="noeviction",derived="false"} 1"#;
    assert!(cluster.metrics(2).unwrap().contains(series));

    cluster.kill(2);
    let (code, text) = check(&cluster, &[]);
    assert!(code == RESTART_UNSAFE && text.contains("A restart is unsafe: "), "{text}");
    configure(&mut cluster, 2, "allkeys-lru", "7200s", "3GiB");
    cluster.launch(2);
    await_check(&cluster, &[], 0);
}

#[test]
fn a_missing_file_makes_a_restart_unsafe() {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    let file = cluster.dir().join("password");
    fs::write(&file, "secret\n").unwrap();
    cluster.env(0, "TRIUNE_ROOT_PASSWORD_FILE", &file);
    cluster.bootstrap();
    let login = ["--user", "root:secret"];
    await_check(&cluster, &login, 0);

    fs::remove_file(&file).unwrap();
    let text = await_check(&cluster, &login, RESTART_UNSAFE);
    assert!(text.contains("The file of --root-password-file cannot be used"), "{text}");
}

#[test]
fn an_invalid_edit_of_the_configuration_file_makes_a_restart_unsafe() {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    let file = cluster.dir().join("triune.toml");
    fs::write(&file, "[mq]\ntransaction_timeout_max = '3m'\n").unwrap();
    cluster.env(0, "TRIUNE_CONFIG", &file);
    cluster.bootstrap();
    await_check(&cluster, &[], 0);

    for (edit, reason) in [
        ("[mq]\ntransaction_timeout_max = 'long'\n", "expected a duration"),
        ("[mq]\nretentoin = '4d'\n", "did you mean"),
        ("[tls]\ncert = 'missing.pem'\nkey = 'missing-key.pem'\n", "missing.pem"),
        ("[auth]\nroot_password_file = 'missing-password'\n", "missing-password"),
        ("[consensus]\nprotocol = 'zab'\n", "consensus.protocol has changed"),
        ("[peer]\ntransport = 'grpc'\n", "peer.transport has changed"),
        ("[standby]\nurl = '/archive'\n", "remove standby.url"),
    ] {
        fs::write(&file, edit).unwrap();
        let text = await_check(&cluster, &[], RESTART_UNSAFE);
        assert!(text.contains("The file of --config cannot be used") && text.contains(reason), "{text}");
        fs::write(&file, "[mq]\ntransaction_timeout_max = '4m'\n").unwrap();
        await_check(&cluster, &[], 0);
    }

    // Opening a pipe blocks, as reading from a file system that hangs does.
    fs::remove_file(&file).unwrap();
    assert!(Command::new("mkfifo").arg(&file).status().unwrap().success());
    let text = await_check(&cluster, &[], RESTART_UNSAFE);
    assert!(text.contains("Reading the files for a start hangs"), "{text}");
}

#[test]
fn standby_is_rejected_for_the_directory_of_an_ordinary_member() {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    cluster.bootstrap();
    cluster.kill(0);
    let archive = cluster.dir().join("archive");
    fs::create_dir(&archive).unwrap();
    cluster.env(0, "TRIUNE_STANDBY", &archive);
    cluster.launch(0);
    assert_eq!(until("it exits", || cluster.exited(0)).code(), Some(1));
    assert!(cluster.log_text(0).contains("never was a standby"), "{}", cluster.log_tail(0));
}
