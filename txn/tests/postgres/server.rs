//! Starts real PostgreSQL servers for tests. It uses only `std`, so tests of other crates can include it by its path.
//!
//! `scripts/install postgres` installs the binaries. `TRIUNE_POSTGRES_DIR` names their directory; the default is
//! Debian's newest. PostgreSQL refuses to run as root, so root runs it as the user `postgres`.

#![allow(dead_code, clippy::unwrap_used, reason = "each test program uses a part of it")]

use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

/// A server on a loopback port, which trusts every user. Dropping it stops the server and deletes its files.
pub(crate) struct Postgres {
    pub(crate) port: u16,
    /// The data directory. It also holds the file `log`.
    pub(crate) dir: PathBuf,
    programs: PathBuf,
}

impl Postgres {
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// `settings` are lines of `postgresql.conf`. Without `fsync = on` it survives crashes, but not power failures.
    pub(crate) fn start_with(settings: &[&str]) -> Self {
        Self::start_from(programs(), settings)
    }

    /// Starts the version whose binaries are in that directory.
    pub(crate) fn start_from(programs: PathBuf, settings: &[&str]) -> Self {
        let dir = new_path();
        run(Command::new("cp").arg("-a").arg(template(&programs)).arg(&dir)).unwrap();
        let server = Self { port: 0, dir, programs };
        server.append("postgresql.conf", &[SETTINGS, &settings.join("\n")].join("\n"));
        server.listen()
    }

    /// Starts a standby that streams from this server. It is asynchronous until [`Self::wait_for_standbys`].
    pub(crate) fn standby(&self) -> Self {
        let dir = new_path();
        let mut backup = as_owner(self.programs.join("pg_basebackup"));
        run(backup.args(["-d", &self.url(), "-R", "--no-sync", "--checkpoint=fast", "-D"]).arg(&dir)).unwrap();
        let standby = Self { port: 0, dir, programs: self.programs.clone() }.listen();
        self.wait_until("SELECT count(*) > 0 FROM pg_stat_replication WHERE state = 'streaming'");
        standby
    }

    /// Makes every later commit wait for a standby, even if none is connected.
    pub(crate) fn wait_for_standbys(&self) {
        self.append("postgresql.conf", "synchronous_standby_names = '*'");
        // After a reload, commits would not wait until the checkpointer has noticed it.
        self.control(&["restart", "-m", "fast", "-l", "log"]).unwrap();
    }

    pub(crate) fn promote(&self) {
        self.control(&["promote"]).unwrap();
    }

    /// Kills all its processes immediately. What was not yet written to the WAL files is lost.
    pub(crate) fn crash(&self) {
        self.control(&["stop", "-m", "immediate"]).unwrap();
    }

    /// Starts it again on the same port.
    pub(crate) fn restart(&self) {
        // An outgoing connection of another test may have the port for a moment.
        wait_for("the server to start again", || self.control(&["start", "-l", "log"]).is_ok());
    }

    /// The URL of the superuser and the database `postgres`.
    pub(crate) fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// Runs a script with `psql`. Returns one line a row, with `|` between the columns.
    pub(crate) fn sql(&self, script: &str) -> String {
        self.try_sql(script).unwrap_or_else(|error| panic!("{script:.300}: {error}"))
    }

    pub(crate) fn try_sql(&self, script: &str) -> Result<String, String> {
        let mut psql = self.program("psql");
        psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1", &self.url()]);
        let mut child = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        thread::scope(|scope| {
            scope.spawn(move || input.write_all(script.as_bytes()));
            text(child.wait_with_output().unwrap())
        })
    }

    /// Waits until the query returns true.
    pub(crate) fn wait_until(&self, query: &str) {
        wait_for(query, || self.try_sql(query).is_ok_and(|answer| answer == "t"));
    }

    /// A client of the same version, such as `pg_dump` or `pgbench`.
    pub(crate) fn program(&self, name: &str) -> Command {
        Command::new(self.programs.join(name))
    }

    /// Writes a file in the data directory that only the server's user can read.
    pub(crate) fn write(&self, name: &str, content: &str) -> PathBuf {
        let path = self.dir.join(name);
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&path, OWNER.map(|(user, _)| user), None).unwrap();
        path
    }

    pub(crate) fn append(&self, name: &str, lines: &str) {
        writeln!(fs::File::options().append(true).open(self.dir.join(name)).unwrap(), "{lines}").unwrap();
    }

    fn listen(mut self) -> Self {
        // Another process can take the port before the server binds it.
        for _ in 0..5 {
            self.port = free_port();
            self.append("postgresql.conf", &format!("port = {}", self.port));
            if self.control(&["start", "-l", "log"]).is_ok() {
                return self;
            }
        }
        panic!("PostgreSQL did not start:\n{}", fs::read_to_string(self.dir.join("log")).unwrap_or_default());
    }

    fn control(&self, args: &[&str]) -> Result<String, String> {
        run(as_owner(self.programs.join("pg_ctl")).current_dir(&self.dir).args(["-w", "-D"]).arg(&self.dir).args(args))
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        let _ = self.control(&["stop", "-m", "immediate"]);
        if thread::panicking() {
            eprintln!("the files of PostgreSQL are in {}", self.dir.display());
        } else {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

/// A command that runs as the owner of the servers' files.
pub(crate) fn as_owner(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    if let Some((user, group)) = *OWNER {
        command.uid(user).gid(group);
    }
    command.current_dir("/");
    command
}

/// Returns the command's output, or its error output if it fails.
pub(crate) fn run(command: &mut Command) -> Result<String, String> {
    text(command.output().map_err(|error| format!("{command:?}: {error}; run scripts/install postgres"))?)
}

pub(crate) fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// A path in the temporary directory that does not exist yet.
pub(crate) fn new_path() -> PathBuf {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let name = || format!("triune-postgres-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    std::iter::repeat_with(|| env::temp_dir().join(name())).find(|path| !path.exists()).unwrap()
}

fn text(output: std::process::Output) -> Result<String, String> {
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn programs() -> PathBuf {
    let newest = || {
        let versions = fs::read_dir("/usr/lib/postgresql").ok()?.map(|entry| entry.unwrap().path().join("bin"));
        versions.filter(|programs| programs.join("initdb").exists()).max()
    };
    let configured = || {
        let output = Command::new("pg_config").arg("--bindir").output().ok()?;
        text(output).ok().map(PathBuf::from).filter(|programs| programs.join("initdb").exists())
    };
    let named = env::var_os("TRIUNE_POSTGRES_DIR").map(PathBuf::from);
    named.or_else(newest).or_else(configured).expect("PostgreSQL is not installed: run scripts/install postgres")
}

/// An empty data directory, which later runs use too. Copying it takes a tenth of the time of `initdb`.
fn template(programs: &Path) -> PathBuf {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock().unwrap();
    let initdb = programs.join("initdb");
    let version = fs::metadata(&initdb).unwrap();
    let name = format!("postgres-{}-{}", version.ino(), version.mtime());
    let template = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    if !template.exists() {
        // The server's user may be unable to reach the target directory.
        let made = new_path();
        let moved = template.with_extension(std::process::id().to_string());
        let options = ["-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync", "--wal-segsize=1"];
        run(as_owner(initdb).args(options).arg(&made)).unwrap();
        fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).unwrap();
        run(Command::new("mv").arg(&made).arg(&moved)).unwrap();
        if fs::rename(&moved, &template).is_err() {
            // Another process was faster.
            fs::remove_dir_all(&moved).unwrap();
        }
    }
    template
}

/// The user and group of the servers, if they are not ours.
static OWNER: LazyLock<Option<(u32, u32)>> = LazyLock::new(|| {
    let id = |args: &[&str]| run(Command::new("id").args(args)).unwrap().parse().unwrap();
    (id(&["-u"]) == 0).then(|| (id(&["-u", "postgres"]), id(&["-g", "postgres"])))
});

const SETTINGS: &str = "
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
fsync = off
shared_buffers = 32MB
max_wal_size = 1GB
wal_keep_size = 256MB
max_prepared_transactions = 32
wal_retrieve_retry_interval = 100ms";
