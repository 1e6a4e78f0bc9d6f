//! `triune dev`: a whole cluster in one process.
//!
//! Each member has its own runtime, threads, ports and lock; they share only the log output. A member that fails is
//! dropped without another write and restarted from its disk, while the others keep serving.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::future::pending;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::process::parent_id;
use std::path::Path;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::bail;
use rustix::fs::{FileType, fstat};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use triune_member::host::End;
use triune_transport::ClusterId;

use super::assembly::Plan;
use super::dev_throwaway::Throwaway;
use super::node::Node;
use super::open_files::OpenFiles;
use super::start::{fail, ignore_hangups, on_signals, runtime};
use super::{dev_command, dev_dirs, dev_examples, dev_variables, logs};
use crate::config::{Dev, DevCertificates, Resolved};
use crate::stderr;

/// For each member's runtime. The members share the machine.
const WORKERS_MAX: usize = 2;
/// The backoff before a failed member is restarted. It doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A member that ran this long has its backoff reset.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// How long a dead member's tasks may take to be dropped.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a member's thread reports.
enum Report {
    /// The member with this index has started serving.
    Ready(usize, ClusterId),
    /// The member with this index no longer belongs to the cluster.
    Removed(usize),
    /// The member with this name cannot start.
    Rejected(String, anyhow::Error),
}

/// Restores data into the empty directory of one member. It is called once for each member.
pub(crate) type Fill = Box<dyn FnMut(&Path) -> anyhow::Result<()>>;

/// Gets the members that serve, of which there is at least one.
type OnReady<'a> = &'a mut dyn FnMut(&[&Resolved]);

/// What `triune dev` prints once the cluster is ready.
#[derive(Clone, Copy)]
pub(crate) enum Greeting {
    /// Commands to try.
    Examples,
    /// One line with the variables that a command would get.
    Json,
}

/// Runs the cluster until a signal stops it, and returns the exit code. With `fill`, `dev` must be fresh.
pub(crate) fn run(dev: &Dev, fill: Option<Fill>, greeting: Greeting) -> ExitCode {
    let stop_all = watch::Sender::new(false);
    let signals = match stop_on_signals(stop_all.clone()) {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error.into()),
    };
    if matches!(greeting, Greeting::Json) && is_stdout_piped() {
        signals.spawn(stop_with_parent(parent_id(), stop_all.clone()));
    }
    serve(dev, fill, &stop_all, &mut |members| match (greeting, members.first()) {
        (Greeting::Examples, Some(first)) => dev_examples::print(dev, first),
        (Greeting::Examples, None) => {}
        (Greeting::Json, _) => {
            let line = serde_json::json!(dev_variables::of(dev, members));
            // The members keep serving if stdout is closed.
            let _unread = writeln!(io::stdout(), "{line}");
        }
    })
}

/// Runs the cluster for as long as a command runs, and returns the exit code of the command.
///
/// Until the command starts, a signal simply ends this process, and `throwaway` cleans up as after `kill -9`.
pub(crate) fn run_command(dev: &Dev, fill: Option<Fill>, argv: &[OsString], throwaway: Throwaway) -> ExitCode {
    let (program, args) = argv.split_first().expect("the caller has a command");
    let mut command = dev_command::prepare(program, args);
    for name in dev_variables::stale(dev) {
        command.env_remove(name);
    }
    let stop_all = watch::Sender::new(false);
    let mut result = None;
    let _reported = serve(dev, fill, &stop_all, &mut |members| {
        command.envs(dev_variables::of(dev, members));
        result = Some(dev_command::run(&mut command, &throwaway));
        stop_all.send_replace(true);
    });
    drop(throwaway);
    result.map_or(dev_command::EXIT_NOT_STARTED.into(), |result| dev_command::exit_code(&command, result))
}

/// Sets `stop_all` on a signal or when the terminal closes, for as long as the returned runtime exists.
fn stop_on_signals(stop_all: watch::Sender<bool>) -> io::Result<Runtime> {
    let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("signals").enable_all().build()?;
    let mut signalled = runtime.block_on(async { ignore_hangups().and_then(|()| on_signals()) })?;
    runtime.spawn(async move {
        tokio::select! {
            _ = signalled.wait_for(|stop| *stop) => {}
            () = terminal_closed() => {}
        }
        stop_all.send_replace(true);
    });
    Ok(runtime)
}

/// Whether a program reads the standard output. Node.js connects its children with sockets instead of pipes.
fn is_stdout_piped() -> bool {
    let kind = fstat(io::stdout()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    matches!(kind, Ok(FileType::Fifo | FileType::Socket))
}

/// Sets `stop_all` once the process `parent` has ended. A test runner that is killed cannot stop its fixture.
async fn stop_with_parent(parent: u32, stop_all: watch::Sender<bool>) {
    while parent_id() == parent {
        tokio::time::sleep(PARENT_POLL_INTERVAL).await;
    }
    stop_all.send_replace(true);
}

/// Runs the cluster until all members have stopped. They stop on `stop_all`, which is also set if one cannot start.
fn serve(dev: &Dev, fill: Option<Fill>, stop_all: &watch::Sender<bool>, on_ready: OnReady<'_>) -> ExitCode {
    let Some(first) = dev.members.first() else { return ExitCode::SUCCESS };
    if let Err(error) = logs::init(first) {
        return fail(&error);
    }
    let stop = stop_all.subscribe();
    let runtime = Builder::new_current_thread().enable_all().build().map_err(End::rejected);
    match runtime.and_then(|runtime| runtime.block_on(dev_dirs::prepare(dev, &stop))) {
        Ok(()) => {}
        Err(End::Stopped) => return ExitCode::SUCCESS,
        Err(end) => return fail(&anyhow::anyhow!("{end}")),
    }
    if let Some(mut fill) = fill {
        for dir in dev.members.iter().map(|member| &member.node.data_dir) {
            if let Err(error) = fill(dir) {
                return fail(&error.context(format!("cannot restore into {}", dir.display())));
            }
        }
    }
    if first.tls.cert.is_some()
        && let Err(error) = DevCertificates::under(&dev.root).create()
    {
        return fail(&error.context(format!("cannot create certificates in {}", dev.root)));
    }

    let (reporter, reports) = mpsc::channel();
    let files = OpenFiles::raise(dev.members.len());
    let mut threads = Vec::new();
    for (at, member) in dev.members.iter().enumerate() {
        let member = with_disk_faults(at, member);
        let stop = stop.clone();
        let reporter = reporter.clone();
        let thread = std::thread::Builder::new().name(member.node.name.clone());
        match thread.spawn(move || supervise(at, member, files, &stop, &reporter)) {
            Ok(thread) => threads.push(thread),
            Err(error) => {
                stop_all.send_replace(true);
                return fail(&error.into());
            }
        }
    }
    // The reports end when the last thread has dropped its sender.
    drop(reporter);
    let code = monitor(dev, &reports, stop_all, on_ready);
    for thread in threads {
        let _panicked = thread.join();
    }
    stderr::flush();
    code
}

/// Returns when the terminal that shows the log has been closed. A development cluster that outlived it would keep its
/// ports unnoticed. Without a terminal, it never returns.
async fn terminal_closed() {
    let has_terminal = || io::stderr().is_terminal();
    if has_terminal()
        && let Ok(mut hangup) = signal(SignalKind::hangup())
    {
        while hangup.recv().await.is_some() {
            if !has_terminal() {
                return;
            }
        }
    }
    pending().await
}

/// Handles the members' reports until all have stopped.
fn monitor(
    dev: &Dev,
    reports: &mpsc::Receiver<Report>,
    stop_all: &watch::Sender<bool>,
    on_ready: OnReady<'_>,
) -> ExitCode {
    let mut starting = BTreeSet::from_iter(0..dev.members.len());
    let mut ready = BTreeMap::new();
    let mut code = ExitCode::SUCCESS;
    let mut abort = |error: anyhow::Error| {
        code = fail(&error);
        stop_all.send_replace(true);
    };
    for report in reports {
        let at = match report {
            Report::Ready(at, cluster) => {
                ready.insert(at, cluster);
                at
            }
            Report::Removed(at) => {
                ready.remove(&at);
                at
            }
            Report::Rejected(name, error) => {
                abort(error.context(format!("member {name}")));
                continue;
            }
        };
        // A restarted member reports again, but `on_ready` is called only once.
        let was_starting = starting.remove(&at);
        if was_starting
            && starting.is_empty()
            && let Err(error) = announce(dev, &ready, on_ready)
        {
            abort(error);
        }
    }
    code
}

/// Calls `on_ready`, if the members that are ready form one cluster.
fn announce(dev: &Dev, ready: &BTreeMap<usize, ClusterId>, on_ready: OnReady<'_>) -> anyhow::Result<()> {
    const ADVICE: &str = "Choose another --data-dir, or delete the data with --fresh";
    let ready = Vec::from_iter(ready.iter().filter_map(|(at, cluster)| Some((dev.members.get(*at)?, cluster))));
    let Some((_, cluster)) = ready.first() else {
        bail!("all members in {} were removed from their cluster. {ADVICE}", dev.root);
    };
    if ready.iter().any(|(_, other)| other != cluster) {
        let each = Vec::from_iter(ready.iter().map(|(member, cluster)| format!("{} of {cluster}", member.node.name)));
        bail!("the data directories belong to different clusters: {}. {ADVICE}", each.join(", "));
    }
    on_ready(&Vec::from_iter(ready.iter().map(|(member, _)| *member)));
    Ok(())
}

/// `--disk fail-sync` applies to the first member only, so that the others keep serving while it restarts.
fn with_disk_faults(at: usize, member: &Resolved) -> Resolved {
    let mut member = member.clone();
    if at > 0 {
        member.storage.disk.fail_sync = None;
    }
    member
}

/// Runs one member and restarts it after each failure.
fn supervise(
    at: usize,
    mut member: Resolved,
    files: OpenFiles,
    stop: &watch::Receiver<bool>,
    reporter: &mpsc::Sender<Report>,
) {
    let mut pause = PAUSE_MIN;
    let mut is_first_run = true;
    while !*stop.borrow() {
        let began = Instant::now();
        let Some(end) = run_once(at, &member, files, stop, reporter) else { break };
        match end {
            End::Stopped => break,
            End::Removed | End::NotAMember(_) => {
                tracing::warn!(member = member.node.name, "member stopped because it was removed from the cluster");
                let _gone = reporter.send(Report::Removed(at));
                break;
            }
            // A member that cannot start at all has a bad setting or a busy port, and stops the cluster. On a restart,
            // it retries.
            End::Rejected(error) if is_first_run => {
                let _gone = reporter.send(Report::Rejected(member.node.name.clone(), anyhow::Error::from_boxed(error)));
                break;
            }
            End::Corrupt(_)
            | End::AddedAgain
            | End::CorruptState(..)
            | End::Poisoned(_)
            | End::Panicked(_)
            | End::Rejected(_) => tracing::error!("{end}"),
        }

        is_first_run = false;
        // The injected fault must not affect the restarted member again.
        member.storage.disk.fail_sync = None;
        if began.elapsed() >= STABLE_AFTER {
            pause = PAUSE_MIN;
        }
        tracing::warn!(seconds = pause.as_secs(), "restarting this member after a delay");
        if wait(stop, pause) {
            break;
        }
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Runs the member once on a new runtime. Returns `None` if the runtime cannot be created.
fn run_once(
    at: usize,
    member: &Resolved,
    files: OpenFiles,
    stop: &watch::Receiver<bool>,
    reporter: &mpsc::Sender<Report>,
) -> Option<End> {
    let runtime = match runtime(&format!("{}-io", member.node.name), WORKERS_MAX) {
        Ok(runtime) => runtime,
        Err(error) => {
            let _gone = reporter.send(Report::Rejected(member.node.name.clone(), error));
            return None;
        }
    };
    let reporter = reporter.clone();
    let ready = move |cluster| {
        let _gone = reporter.send(Report::Ready(at, cluster));
    };
    let plan = Plan { files: Some(files), ..Plan::new(member.clone()) };
    let end = runtime.block_on(async {
        match Node::open(&plan, stop).await {
            Ok(member) => Node::run(member, stop.clone(), ready).await,
            Err(end) => end,
        }
    });
    runtime.shutdown_timeout(DROP_TIMEOUT);
    Some(end)
}

/// Sleeps for `pause`. Returns `true` if the stop signal ends the sleep.
fn wait(stop: &watch::Receiver<bool>, pause: Duration) -> bool {
    let Ok(runtime) = Builder::new_current_thread().enable_time().build() else { return true };
    let mut stop = stop.clone();
    runtime.block_on(async { tokio::time::timeout(pause, stop.wait_for(|stop| *stop)).await.is_ok() })
}
