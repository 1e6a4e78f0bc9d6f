//! TLS on real processes. `clients/first_run.rs` adds etcdctl, redis-cli and kcat.

mod files;
mod peers;
mod pki;
mod ports;

use std::fs::{self, File};
use std::process::Command;

use self::pki::{Ca, Leaf};
use crate::harness::{Cluster, Server, until_async};

/// A cluster in which one CA signs the certificates of members and clients.
struct Secured {
    cluster: Cluster,
    ca: Ca,
}

impl Secured {
    fn prepare(flags: &[&'static str]) -> Self {
        let mut this = Self { cluster: Cluster::prepare(Server::Triune { disk: "real" }), ca: Ca::new("ours") };
        this.write("ca", &this.ca.0.pem());
        this.install("member", &this.ca.member());
        this.install("client", &this.ca.client());
        for (flag, file) in [("--tls-ca", "ca"), ("--tls-cert", "member"), ("--tls-key", "member-key")] {
            this.file_flag(flag, file);
        }
        flags.iter().for_each(|flag| this.cluster.flag(flag));
        this
    }

    async fn start_alone(mut self) -> Self {
        self.cluster.start_by(0, &[]);
        self.cluster.launch(0);
        self.logged(0, READY).await;
        self
    }

    fn file_flag(&mut self, flag: &str, file: &str) {
        self.cluster.flag(format!("{flag}={}", self.cluster.dir().join(file).display()).leak());
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.cluster.dir().join(file), text).unwrap();
    }

    fn install(&self, file: &str, leaf: &Leaf) {
        self.write(file, &leaf.cert.pem());
        self.write(&format!("{file}-key"), &leaf.key.serialize_pem());
    }

    async fn logged(&self, at: usize, text: &str) {
        let what = format!("m{at} logs {text:?}");
        until_async(&what, || async { self.cluster.log_text(at).contains(text).then_some(()) }).await;
    }

    /// Runs a client command in the directory of the certificates. Returns its output, or all that it printed if it
    /// fails.
    fn triune(&self, line: &str, input: &str) -> Result<String, String> {
        self.write("input", input);
        let (dir, mut command) = (self.cluster.dir(), Command::new(env!("CARGO_BIN_EXE_triune")));
        command.args(line.split(' ')).current_dir(dir).env_clear().stdin(File::open(dir.join("input")).unwrap());
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stdout) + &text(output.stderr)) }
    }
}

#[track_caller]
fn assert_contains(text: impl AsRef<str>, part: &str) {
    assert!(text.as_ref().contains(part), "{part:?} is missing from {:?}", text.as_ref());
}

const READY: &str = "ready member=";
const MUTUAL: &str = "--cacert ca --cert client --key client-key";
const PING: &[u8] = b"PING\r\n";
