//! Server processes on loopback: ours, or etcd as the reference.
//!
//! `start` and `restore` return when all members are ready. A test that watches a start, or expects it to fail, calls
//! `prepare` and `launch` instead. A cluster kills the processes that it started on drop, and no others. After a panic
//! its directory is kept, with a log for each member. Every test that passes ends with [`Cluster::check_disks`].

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::TcpStream;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use super::disk;
use super::ports::free_port;
use super::wait::{TIMEOUT, until};

/// Which server runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    /// `triune start` of this build, with a `--disk`.
    Triune {
        /// As on the command line.
        disk: &'static str,
    },
    /// Debian's `etcd`.
    Etcd,
}

/// The members of one test, each with a directory and its own ports.
pub struct Cluster {
    server: Server,
    pub etcd_binary: PathBuf,
    /// The limits on open files of members started from now on, as `soft:hard`.
    pub open_files: Option<&'static str>,
    /// The number of initial members.
    initial_members: usize,
    extra: Vec<&'static str>,
    dir: PathBuf,
    members: Vec<Member>,
}

struct Member {
    client_port: u16,
    peer_port: u16,
    redis_port: u16,
    redis_cluster_port: u16,
    kafka_port: u16,
    admin_port: u16,
    child: Option<Child>,
    env: Vec<(&'static str, OsString)>,
    working_dir: Option<PathBuf>,
    /// The flags of a member that joins later. `None` for an initial member.
    joins: Option<Vec<(&'static str, String)>>,
}

impl Member {
    fn new() -> Self {
        Self {
            client_port: free_port(),
            peer_port: free_port(),
            redis_port: free_port(),
            redis_cluster_port: free_port(),
            kafka_port: free_port(),
            admin_port: free_port(),
            child: None,
            env: Vec::new(),
            working_dir: None,
            joins: None,
        }
    }
}

impl Cluster {
    /// Starts three members, and waits until they are ready.
    pub fn start(server: Server) -> Self {
        Self::start_with(server, &[])
    }

    /// Like [`Self::start`], with more flags for each member.
    pub fn start_with(server: Server, extra: &[&'static str]) -> Self {
        let mut cluster = Self::prepare(server);
        cluster.extra = extra.to_vec();
        cluster.bootstrap();
        cluster
    }

    /// Starts three members of the etcd release that `scripts/install etcd` builds.
    pub fn start_current_etcd() -> Self {
        let dir =
            std::env::var_os("TRIUNE_ETCD_DIR").expect("set TRIUNE_ETCD_DIR to the output of scripts/install etcd");
        let mut cluster = Self::prepare(Server::Etcd);
        cluster.etcd_binary = Path::new(&dir).join("etcd");
        cluster.bootstrap();
        cluster
    }

    /// Three members that do not run yet.
    pub fn prepare(server: Server) -> Self {
        Self::prepare_sized(server, MEMBERS)
    }

    /// Restores a backup for each member of a new cluster, starts them, and waits until they are ready.
    pub fn restore(file: &Path, size: usize, extra: &[&'static str]) -> Self {
        let mut cluster = Self::prepare_sized(Server::Triune { disk: "real" }, size);
        cluster.extra = extra.to_vec();
        for at in 0..size {
            triune(&[&"restore", &file, &"--data-dir", &cluster.data(at)]).unwrap();
        }
        cluster.bootstrap();
        cluster
    }

    /// Any number of members that do not run yet.
    pub fn prepare_sized(server: Server, initial_members: usize) -> Self {
        let dir = scratch();
        let members = (0..initial_members).map(|_| Member::new()).collect();
        Self { server, etcd_binary: "etcd".into(), open_files: None, initial_members, extra: Vec::new(), dir, members }
    }

    /// Adds a flag or a flag's value for every member started from now on. `--name=value` replaces an earlier value.
    pub fn flag(&mut self, flag: &'static str) {
        let name = |flag: &'static str| flag.split_once('=').map(|(name, _)| name);
        self.extra.retain(|earlier| name(flag).is_none() || name(earlier) != name(flag));
        self.extra.push(flag);
    }

    /// Sets an environment variable for a member's later starts.
    pub fn env(&mut self, at: usize, name: &'static str, value: impl AsRef<OsStr>) {
        self.members[at].env.push((name, value.as_ref().into()));
    }

    /// Reverses each [`Self::env`] of a member.
    pub fn reset_env(&mut self, at: usize) {
        self.members[at].env.clear();
    }

    /// Sets the working directory for a member's later starts.
    pub fn work_in(&mut self, at: usize, dir: &Path) {
        self.members[at].working_dir = Some(dir.into());
    }

    /// `host:port` of the admin port, of every member.
    pub fn admin_addrs(&self) -> Vec<String> {
        self.members.iter().map(|member| format!("127.0.0.1:{}", member.admin_port)).collect()
    }

    /// The process of a running member.
    pub fn pid(&self, at: usize) -> u32 {
        self.members[at].child.as_ref().expect("a running member").id()
    }

    /// The members that were started, and have not been killed or seen to exit.
    pub fn running(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|at| self.members[*at].child.is_some()).collect()
    }

    /// Reserves a member without starting it, and returns its number.
    pub fn reserve(&mut self) -> usize {
        self.members.push(Member { joins: Some(Vec::new()), ..Member::new() });
        self.members.len() - 1
    }

    /// Returns the database that the flags give to the Redis Cluster port.
    pub fn cluster_database(&self) -> &str {
        let mut flags = self.extra.iter().rev();
        flags.find_map(|flag| flag.strip_prefix("--redis-cluster-database=")).unwrap_or("0")
    }

    /// Replaces a member's initial-cluster flags for later starts.
    pub fn start_by(&mut self, at: usize, flags: &[(&'static str, String)]) {
        self.members[at].joins = Some(flags.to_vec());
    }

    /// Gives a member a new peer address from its next start, and returns it.
    pub fn move_peer(&mut self, at: usize) -> String {
        self.members[at].peer_port = free_port();
        self.peer_addrs().swap_remove(at)
    }

    /// Sends SIGTERM for a graceful shutdown.
    pub fn terminate(&self, at: usize) {
        self.signal(at, Signal::TERM);
    }

    /// SIGHUP.
    pub fn hang_up(&self, at: usize) {
        self.signal(at, Signal::HUP);
    }

    /// The exit status of a member, if it has exited.
    pub fn exited(&mut self, at: usize) -> Option<ExitStatus> {
        let status = self.members[at].child.as_mut()?.try_wait().expect("our own child can be awaited")?;
        self.members[at].child = None;
        Some(status)
    }

    /// `host:port` for peers, of every member.
    pub fn peer_addrs(&self) -> Vec<String> {
        self.members.iter().map(|member| format!("127.0.0.1:{}", member.peer_port)).collect()
    }

    /// A member's data directory.
    pub fn data(&self, at: usize) -> PathBuf {
        self.dir.join(format!("m{at}"))
    }

    /// A member's complete log output.
    pub fn log_text(&self, at: usize) -> String {
        fs::read(self.log(at)).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Waits until a member has logged `text`. A background thread writes the log, so a line can follow its effect.
    #[track_caller]
    pub fn await_log(&self, at: usize, text: &str) {
        until(&format!("m{at} logs {text:?}"), || self.log_text(at).contains(text).then_some(()));
    }

    /// `host:port` for etcd clients, of every member.
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| format!("127.0.0.1:{}", member.client_port)).collect()
    }

    /// `host:port` for Redis clients, of every member.
    pub fn redis_addrs(&self) -> Vec<String> {
        self.members.iter().map(|member| format!("127.0.0.1:{}", member.redis_port)).collect()
    }

    /// `host:port` for Redis Cluster clients, of every member.
    pub fn redis_cluster_addrs(&self) -> Vec<String> {
        self.members.iter().map(|member| format!("127.0.0.1:{}", member.redis_cluster_port)).collect()
    }

    /// `host:port` for Kafka clients, of every member.
    pub fn kafka_addrs(&self) -> Vec<String> {
        self.members.iter().map(|member| format!("127.0.0.1:{}", member.kafka_port)).collect()
    }

    /// The directory of the data and logs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Starts the members that form the cluster, and waits until they are ready.
    pub fn bootstrap(&mut self) {
        for at in 0..self.initial_members {
            self.launch(at);
        }
        for at in 0..self.initial_members {
            self.await_ready(at);
        }
    }

    /// Waits until a member passes its readiness probe. It must run without TLS.
    pub fn await_ready(&mut self, at: usize) {
        let (addr, path) = match self.server {
            Server::Triune { .. } => (self.admin_addrs().swap_remove(at), "/readyz"),
            Server::Etcd => (self.endpoints().swap_remove(at), "/health"),
        };
        until(&format!("m{at} is ready"), || {
            self.check_running();
            get(&addr, path).map(drop)
        });
    }

    /// Starts a member that is down, without waiting for it.
    pub fn launch(&mut self, at: usize) {
        assert!(self.members[at].child.is_none(), "member {at} runs already");
        let log = File::options().create(true).append(true).open(self.log(at)).expect("a log file");
        let mut command = self.command(at);
        if let Some(limits) = self.open_files {
            let direct = std::mem::replace(&mut command, Command::new("prlimit"));
            command.arg(format!("--nofile={limits}")).arg(direct.get_program()).args(direct.get_args());
        }
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("TRIUNE_") || name.to_string_lossy().starts_with("ETCD_") {
                command.env_remove(name);
            }
        }
        if let Some(dir) = &self.members[at].working_dir {
            command.current_dir(dir);
        }
        // Many tests use record timestamps near the Unix epoch.
        command.env("TRIUNE_MQ_RETENTION", "0");
        let errors = log.try_clone().expect("a second handle");
        command.stdin(Stdio::null()).stdout(log).stderr(errors);
        let child = command.spawn().unwrap_or_else(|error| panic!("cannot start {:?}: {error}", self.server));
        self.members[at].child = Some(child);
    }

    /// `kill -9`, and waits until the process is gone.
    pub fn kill(&mut self, at: usize) {
        if let Some(mut child) = self.members[at].child.take() {
            child.kill().expect("our own child can be killed");
            child.wait().expect("our own child can be awaited");
        }
    }

    /// `kill -9` to all, then waits: no member sees another one die first and acts on it.
    pub fn kill_all(&mut self) {
        let mut children: Vec<Child> = self.members.iter_mut().filter_map(|member| member.child.take()).collect();
        children.iter_mut().for_each(|child| child.kill().expect("our own child can be killed"));
        for mut child in children {
            child.wait().expect("our own child can be awaited");
        }
    }

    /// Sends SIGSTOP and waits for its effect. On a busy machine, some threads keep running after the signal.
    pub fn pause(&self, at: usize) {
        self.signal(at, Signal::STOP);
        let pid = Pid::from_child(self.members[at].child.as_ref().unwrap());
        waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
    }

    /// SIGCONT.
    pub fn resume(&self, at: usize) {
        self.signal(at, Signal::CONT);
    }

    /// Fails if a member that should run has exited by itself.
    pub fn check_running(&mut self) {
        for at in 0..self.members.len() {
            let exited = self.members[at].child.as_mut().and_then(|child| child.try_wait().expect("our own child"));
            if let Some(status) = exited {
                panic!("member {at} exited by itself, {status}:\n{}", self.log_tail(at));
            }
        }
    }

    /// A member's `/metrics` page. `None` if the member does not respond, or requires TLS or authentication.
    pub fn metrics(&self, at: usize) -> Option<String> {
        self.admin_page(at, "/metrics")
    }

    /// Returns the response of a member's admin port to a `GET` of `path`, if its status is 200.
    pub fn admin_page(&self, at: usize, path: &str) -> Option<String> {
        get(&self.admin_addrs()[at], path)
    }

    /// Waits until the data directory of each running member agrees with what the member reports.
    pub fn check_disks(&mut self) {
        let is_ours = self.server != Server::Etcd;
        let running = Vec::from_iter(
            (0..self.members.len())
                .filter(|at| is_ours && self.exited(*at).is_none() && self.members[*at].child.is_some()),
        );
        for at in &running {
            self.resume(*at);
        }
        for at in running {
            let mut last_difference = String::new();
            until(&format!("m{at} reports what is on its disk"), || {
                let Some(Err(difference)) = self.metrics(at).map(|page| disk::compare(&self.data(at), &page)) else {
                    return Some(());
                };
                if difference != last_difference {
                    eprintln!("m{at}: {difference}");
                    last_difference = difference;
                }
                None
            });
        }
    }

    /// The end of a member's log.
    pub fn log_tail(&self, at: usize) -> String {
        let text = self.log_text(at);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    fn signal(&self, at: usize, signal: Signal) {
        let child = self.members[at].child.as_ref().expect("only a running member is signalled");
        kill_process(Pid::from_child(child), signal).expect("our own child can be signalled");
    }

    fn log(&self, at: usize) -> PathBuf {
        self.dir.join(format!("m{at}.log"))
    }

    fn command(&self, at: usize) -> Command {
        let Member { client_port, peer_port, admin_port, ref joins, .. } = self.members[at];
        let data = self.dir.join(format!("m{at}"));
        let peers = |scheme: &str| {
            let peer = |(at, member): (usize, &Member)| format!("m{at}={scheme}127.0.0.1:{}", member.peer_port);
            self.members.iter().take(self.initial_members).enumerate().map(peer).collect::<Vec<_>>().join(",")
        };
        let (mut command, args) = match self.server {
            Server::Triune { disk } => {
                let mut flags = vec![
                    ("--peer-addr", format!("127.0.0.1:{peer_port}")),
                    ("--admin-addr", format!("127.0.0.1:{admin_port}")),
                    ("--etcd-addr", format!("127.0.0.1:{client_port}")),
                    ("--redis-addr", self.redis_addrs().swap_remove(at)),
                    ("--redis-cluster-addr", self.redis_cluster_addrs().swap_remove(at)),
                    ("--kafka-addr", self.kafka_addrs().swap_remove(at)),
                    ("--disk", disk.to_owned()),
                ];
                flags.extend(joins.clone().unwrap_or_else(|| vec![("--initial-cluster", peers(""))]));
                (Command::new(env!("CARGO_BIN_EXE_triune")), flags)
            }
            Server::Etcd => (
                Command::new(&self.etcd_binary),
                vec![
                    ("--listen-client-urls", format!("http://127.0.0.1:{client_port}")),
                    ("--advertise-client-urls", format!("http://127.0.0.1:{client_port}")),
                    ("--listen-peer-urls", format!("http://127.0.0.1:{peer_port}")),
                    ("--initial-advertise-peer-urls", format!("http://127.0.0.1:{peer_port}")),
                    ("--initial-cluster", peers("http://")),
                ],
            ),
        };
        if let Server::Triune { .. } = self.server {
            command.arg("start");
        }
        command.arg("--name").arg(format!("m{at}")).arg("--data-dir").arg(data);
        for (flag, value) in args {
            command.arg(flag).arg(value);
        }
        command.args(&self.extra).envs(self.members[at].env.clone());
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The members must be killed even if the check fails, so its panic is deferred.
        let checked = (!std::thread::panicking()).then(|| catch_unwind(AssertUnwindSafe(|| self.check_disks())));
        self.kill_all();
        if matches!(checked, Some(Ok(()))) {
            let _ = fs::remove_dir_all(&self.dir);
            return;
        }
        eprintln!("data and logs of the members are kept in {}", self.dir.display());
        if let Some(Err(panic)) = checked {
            resume_unwind(panic);
        }
    }
}

/// Runs a command of this build. See [`output`].
pub fn triune(arguments: &[&dyn AsRef<OsStr>]) -> Result<String, String> {
    output(Command::new(env!("CARGO_BIN_EXE_triune")).args(arguments))
}

/// Returns a command's standard output if it succeeds, and its standard error otherwise.
pub fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// A fresh directory below the build's own scratch space.
pub fn scratch() -> PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("cluster-{}-{count}", std::process::id()));
    fs::create_dir_all(&dir).expect("a scratch directory");
    dir
}

/// Returns the response of a plain HTTP server at `addr` to a `GET` of `path`, if its status is 200.
fn get(addr: &str, path: &str) -> Option<String> {
    let exchange = || -> io::Result<String> {
        let mut stream = TcpStream::connect(addr)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {addr}\r\n\r\n").as_bytes())?;
        io::read_to_string(stream)
    };
    exchange().ok().filter(|response| response.split(' ').nth(1) == Some("200"))
}

/// The initial size of every cluster.
pub const MEMBERS: usize = 3;
const LOG_TAIL_LINES: usize = 20;
