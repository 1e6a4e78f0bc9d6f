//! Starts real MariaDB servers for tests. It uses only `std`, so tests of other crates can include it by its path.

#![allow(dead_code, clippy::unwrap_used, reason = "each test program uses a part of it")]

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

/// A server on a loopback port, whose user `root` has no password. Dropping it kills the server and deletes its files.
pub(crate) struct Mariadb {
    pub(crate) port: u16,
    /// The data directory. It also holds the file `log.err`.
    pub(crate) dir: PathBuf,
    process: Option<Child>,
}

impl Mariadb {
    pub(crate) fn start(options: &[&str]) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("triune-mariadb-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let mut server = Self { port: 0, dir: env::temp_dir().join(name), process: None };
        fs::create_dir_all(server.dir.join("tmp")).unwrap();
        let mut install = server.program("mariadb-install-db");
        run(install.args(["--auth-root-authentication-method=normal", "--skip-test-db"])).unwrap();
        server.port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        server.crash_and_restart(options);
        server
    }

    /// Kills the server if it runs, and starts it with these options on the same port.
    pub(crate) fn crash_and_restart(&mut self, options: &[&str]) {
        self.kill();
        let mut server = self.program("mariadbd");
        // It refuses to run as root unless it is told to. For other users this option has no effect.
        server.args(["--user=root", "--bind-address=127.0.0.1", "--socket=socket", "--log-error=log", "--skip-ssl"]);
        // An outgoing connection of another test may have the port for a moment.
        server.args([&format!("--port={}", self.port), "--port-open-timeout=30"]).args(options);
        self.process = Some(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        self.wait_until("SELECT 1");
    }

    pub(crate) fn url(&self) -> String {
        format!("mysql://root@127.0.0.1:{}", self.port)
    }

    /// Runs a script. Returns one line a row, with tabs between the columns.
    pub(crate) fn sql(&self, script: &str) -> String {
        self.try_sql(script).unwrap_or_else(|error| panic!("{script:.300}: {error}"))
    }

    pub(crate) fn try_sql(&self, script: &str) -> Result<String, String> {
        run(self.client().arg(format!("--execute={script}")))
    }

    /// Waits until the query returns 1.
    pub(crate) fn wait_until(&self, query: &str) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !self.try_sql(query).is_ok_and(|answer| answer == "1") {
            assert!(Instant::now() < deadline, "timed out waiting for {query}");
            thread::sleep(Duration::from_millis(50));
        }
    }

    pub(crate) fn client(&self) -> Command {
        let mut client = Command::new("mariadb");
        client.args(["--no-defaults", "-NB", "-u", "root", "--default-character-set=utf8mb4", "--socket"]);
        client.arg(self.dir.join("socket"));
        client
    }

    fn program(&self, name: &str) -> Command {
        let mut program = Command::new(name);
        program.env("PATH", format!("{}:/usr/sbin", env::var("PATH").unwrap())).arg("--no-defaults");
        // A server that starts deletes the temporary tables of others that share its directory.
        program.arg(format!("--datadir={}", self.dir.display())).arg(format!("--tmpdir={}/tmp", self.dir.display()));
        program.args(["--innodb-log-file-size=8M", "--innodb-buffer-pool-size=32M"]);
        program
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Drop for Mariadb {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            eprintln!("the files of MariaDB are in {}", self.dir.display());
        } else {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

/// Returns the command's output, or its error output if it fails.
pub(crate) fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}; run scripts/install mariadb"))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}
