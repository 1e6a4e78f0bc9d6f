//! The client commands that `triune dev` prints. A shell can run the output as it is.

use std::io::Write as _;

use triune_listener::tls::ClientAuth;

use crate::config::{Dev, DevCertificates, Listener, Resolved};
use crate::shell::shell_quote;
use crate::stderr;

/// Prints a command to try for each store and one for a transaction, with the addresses of `member`. Those for a
/// read-only copy only read.
pub(super) fn print(dev: &Dev, member: &Resolved) {
    let Options { etcdctl, redis_cli, kcat } = Options::new(member, &DevCertificates::under(&dev.root));
    let scheme = if member.tls.cert.is_some() { "https://" } else { "" };
    let advertised = |listener| member.port(listener).map(|port| &port.advertise);
    let etcdctl = advertised(Listener::Etcd).map(|addr| format!("etcdctl --endpoints {scheme}{addr}{etcdctl}"));
    let redis_cli = advertised(Listener::Redis).map(|addr| format!("redis-cli -p {}{redis_cli}", addr.port()));
    let kcat = advertised(Listener::Kafka).map(|addr| format!("kcat -b {addr}{kcat}"));
    let lines = if member.is_read_only {
        vec![
            etcdctl.map(|etcdctl| format!("{etcdctl} get '' --prefix --keys-only --limit 10\n")),
            redis_cli.map(|redis_cli| format!("{redis_cli} info keyspace\n")),
            kcat.map(|kcat| format!("{kcat} -L\n")),
        ]
    } else {
        vec![
            etcdctl.map(|etcdctl| format!("{etcdctl} put hello world\n")),
            redis_cli.as_ref().map(|redis_cli| format!("{redis_cli} set hello world\n")),
            kcat.map(|kcat| format!("echo world | {kcat} -t hello -P && {kcat} -t hello -C -e -q\n")),
            redis_cli.map(|redis_cli| format!("printf '{EXAMPLE_TXN}' | {redis_cli}\n")),
        ]
    };
    if let Some(addr) = crate::config::console_addr(member) {
        stderr::print(format!("The console is at {}://{addr}/\n", if scheme.is_empty() { "http" } else { "https" }));
    }
    if let Some(addr) = advertised(Listener::Etcd).filter(|addr| addr.port() != Listener::Etcd.default_port()) {
        stderr::print(format!("For other triune commands: export TRIUNE_ENDPOINTS={scheme}{addr}\n"));
    }
    // Scripts wait for this line.
    let subject = if member.is_read_only { "The read-only copy" } else { "Triune" };
    stderr::print(format!("{subject} is ready. Try these in another terminal:\n"));
    // The commands come last on a terminal.
    stderr::flush();
    let mut stdout = std::io::stdout().lock();
    let text: String = lines.into_iter().flatten().collect();
    // The members keep serving if stdout is closed.
    let _unread = write!(stdout, "{text}").and_then(|()| stdout.flush());
}

/// What each client needs for TLS and login. Every option starts with a space.
#[derive(Default)]
struct Options {
    etcdctl: String,
    redis_cli: String,
    kcat: String,
}

impl Options {
    fn new(member: &Resolved, files: &DevCertificates) -> Self {
        let mut options = Self::default();
        if let Some(tls) = member.tls.clients() {
            options.redis_cli += " --tls";
            options.add_file("cacert", "ca", &files.path("ca"));
            if matches!(tls.client_auth, ClientAuth::Required { .. }) {
                options.add_file("cert", "certificate", &files.path("client"));
                options.add_file("key", "key", &files.path("client-key"));
            }
        }
        if let Some(file) = &member.auth.root_password_file {
            let password = format!("\"$(cat {})\"", shell_path(&file.to_string_lossy()));
            options.etcdctl += &format!(" --user root --password {password}");
            options.redis_cli += &format!(" --user root --pass {password} --no-auth-warning");
            options.kcat += &format!(" -X sasl.mechanism=PLAIN -X sasl.username=root -X sasl.password={password}");
        }
        options.kcat += match (&member.tls.cert, &member.auth.root_password_file) {
            (None, None) => "",
            (None, Some(_)) => " -X security.protocol=sasl_plaintext",
            (Some(_), None) => " -X security.protocol=ssl",
            (Some(_), Some(_)) => " -X security.protocol=sasl_ssl",
        };
        options
    }

    fn add_file(&mut self, flag: &str, kcat_property: &str, path: &str) {
        let path = shell_path(path);
        self.etcdctl += &format!(" --{flag} {path}");
        self.redis_cli += &format!(" --{flag} {path}");
        self.kcat += &format!(" -X ssl.{kcat_property}.location={path}");
    }
}

/// Absolute, because the other terminal may be in another directory.
fn shell_path(path: &str) -> String {
    shell_quote(&std::path::absolute(path).unwrap_or_else(|_| path.into()).to_string_lossy())
}

/// One transaction that writes to all three stores, as a format for `printf`.
const EXAMPLE_TXN: &str =
    r"MULTI\nTXN.ONCE hello 60\nKV.PUT hello txn\nSET hello txn\nMQ.PRODUCE hello key txn\nEXEC\n";
