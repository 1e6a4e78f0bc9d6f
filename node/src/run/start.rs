//! `triune start`: one member in the foreground, until a signal ends it.

use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use triune_member::host::End;

use super::assembly::{Assembled, Plan};
use super::node::{Node, needs_restart, preflight};
use super::open_files::OpenFiles;
use super::{logs, phases};
use crate::config::Resolved;
use crate::{progress, stderr};

/// The exit code after a bug in Triune: `EX_SOFTWARE` of sysexits.
pub(super) const EXIT_PANICKED: u8 = 70;
/// The exit code after storage has failed: `EX_IOERR`.
pub(super) const EXIT_POISONED: u8 = 74;
const WORKERS_MAX: usize = 8;
/// The exit code after a second Ctrl-C.
pub(crate) const EXIT_INTERRUPTED: i32 = 130;

/// Runs the member until it stops, and returns the exit code.
pub(crate) fn run(config: Resolved) -> ExitCode {
    if let Err(error) = logs::init(&config).and_then(|()| preflight(&config)) {
        return fail(&error);
    }
    let plan = Plan { files: Some(OpenFiles::raise(1)), ..Plan::new(config) };
    let runtime = match runtime("triune", WORKERS_MAX) {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error),
    };

    let end = runtime.block_on(run_until_end(&plan));
    let code = match &end {
        End::Stopped => ExitCode::SUCCESS,
        End::Removed => {
            let name = &plan.member.name;
            let dir = plan.member.data_dir.display();
            stderr::print(format!(
                "triune: {name} was removed from its cluster and has stopped; you can delete {dir}\n"
            ));
            ExitCode::SUCCESS
        }
        End::NotAMember(_) => fail(&end.into()),
        End::Rejected(_) => fail(&anyhow::anyhow!("{end}")),
        End::Poisoned(_) | End::CorruptState(..) | End::Corrupt(_) | End::AddedAgain => {
            tracing::error!("{end}");
            ExitCode::from(EXIT_POISONED)
        }
        End::Panicked(_) => {
            tracing::error!("{end}");
            ExitCode::from(EXIT_PANICKED)
        }
    };
    stderr::flush();
    code
}

/// Runs the member, and starts it again whenever it has moved unusable data aside.
async fn run_until_end(plan: &Plan) -> End {
    let stop = match ignore_hangups().and_then(|()| on_signals()) {
        Ok(stop) => stop,
        Err(error) => return End::rejected(error),
    };
    loop {
        let end = match Node::open(plan, &stop).await {
            Ok(member) => run_with_progress(member, stop.clone()).await,
            Err(end) => end,
        };
        if !needs_restart(&end) {
            return end;
        }
    }
}

async fn run_with_progress(member: Assembled, stop: watch::Receiver<bool>) -> End {
    let name = member.host.settings().name.clone();
    let member_client = Arc::clone(member.host.member_client());
    let metrics = Arc::clone(member.host.metrics());
    let running = Node::run(member, stop.clone(), move |cluster| tracing::info!(member = name, %cluster, "ready"));
    if progress::is_visible() {
        phases::show_during(member_client, metrics, stop, running).await
    } else {
        running.await
    }
}

/// Builds a member's runtime, with a worker for every two cores. The log, the store and the cache have their own
/// threads, and more workers would only wake each other. `TOKIO_WORKER_THREADS` overrides the number and `workers_max`.
///
/// # Errors
/// If the variable is invalid, or the runtime cannot start.
pub(super) fn runtime(thread_name: &str, workers_max: usize) -> anyhow::Result<Runtime> {
    let workers = match std::env::var_os("TOKIO_WORKER_THREADS") {
        Some(text) => {
            let count = text.to_str().and_then(|text| text.parse::<NonZeroUsize>().ok());
            count.with_context(|| format!("TOKIO_WORKER_THREADS is {text:?}; set it to a positive integer"))?.get()
        }
        None => std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2)).min(workers_max),
    };
    Ok(Builder::new_multi_thread().worker_threads(workers).thread_name(thread_name).enable_all().build()?)
}

/// Returns a flag that turns true at the first Ctrl-C or SIGTERM; a second Ctrl-C terminates the process immediately.
///
/// # Errors
/// If a signal handler cannot be installed.
pub(crate) fn on_signals() -> std::io::Result<watch::Receiver<bool>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (sender, stop) = watch::channel(false);
    tokio::spawn(async move {
        let mut interrupts = 0;
        loop {
            tokio::select! {
                _ = interrupt.recv() => interrupts += 1,
                _ = terminate.recv() => {}
            }
            if interrupts > 1 {
                std::process::exit(EXIT_INTERRUPTED);
            }
            sender.send_replace(true);
        }
    });
    Ok(stop)
}

/// Keeps SIGHUP from ending the process. Tools that rotate logs or renew certificates send it, and so does a closed terminal.
///
/// # Errors
/// If the signal handler cannot be installed.
pub(super) fn ignore_hangups() -> std::io::Result<()> {
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            tracing::info!(
                "ignoring SIGHUP; certificates are reloaded when they change, and other settings at a restart"
            );
        }
    });
    Ok(())
}

/// Prints the error with its causes and returns the exit code.
pub(crate) fn fail(error: &anyhow::Error) -> ExitCode {
    stderr::print(format!("triune: {error:#}\n"));
    stderr::flush();
    ExitCode::FAILURE
}
