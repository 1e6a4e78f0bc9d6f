//! Runs the command of `triune dev -- COMMAND`, and passes signals on to it.
//!
//! | this process has | the command runs in | a signal goes to |
//! |---|---|---|
//! | a controlling terminal | the same process group, so that it can read the terminal and Ctrl-Z stops it | the command, unless the terminal has sent it to both |
//! | none, as in CI | a group of its own, which a signal to this group does not reach | that group |
//!
//! So Ctrl-C arrives once, and so does every signal without a terminal. With a terminal, a signal that a process sends
//! to the whole group, as `kill %1` does, can arrive twice.
//!
//! No signal stops the cluster while the command runs, so the command can use it to clean up.

#![expect(unsafe_code, reason = "no safe function reads a signal's disposition, or runs code between fork and exec")]

use std::ffi::{OsString, c_int};
use std::fs::File;
use std::io::{self, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitCode, ExitStatus};

use rustix::process::{Pid, Resource, Signal, getrlimit, kill_process, kill_process_group, setrlimit};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithOrigin;
use signal_hook::low_level::emulate_default_handler;

use super::dev_throwaway::Throwaway;

/// The exit code if the cluster cannot start. This one and the next two are those of `env` and `docker run`.
pub(crate) const EXIT_NOT_STARTED: u8 = 125;
const EXIT_CANNOT_RUN: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// Returns a command that will have the limit on open files that this process has now, before the members raise it.
pub(super) fn prepare(program: &OsString, args: &[OsString]) -> Command {
    let mut command = Command::new(program);
    command.args(args);
    let limit = getrlimit(Resource::Nofile);
    let restore_limit = move || setrlimit(Resource::Nofile, limit).map_err(io::Error::from);
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(restore_limit) };
    command
}

/// Runs the command until it exits.
pub(super) fn run(command: &mut Command, throwaway: &Throwaway) -> io::Result<ExitStatus> {
    // A signal that is ignored, as under `nohup`, stays ignored in the command only if it gets no handler here.
    let forwarded = FORWARDED.into_iter().filter(|signal| !is_ignored(*signal));
    let mut signals = SignalsInfo::<WithOrigin>::new(forwarded.chain([SIGCHLD]))?;
    let has_terminal = File::open("/dev/tty").is_ok();
    if !has_terminal {
        command.process_group(0);
    }
    if let Some(pipe) = throwaway.janitor_pipe() {
        register_with_janitor(command, pipe, if has_terminal { "" } else { "-" });
    }
    let mut child = command.spawn()?;

    loop {
        if let Some(status) = child.try_wait()? {
            if !has_terminal {
                // What the command has left in the background would keep a CI job's output open.
                forward(SIGTERM, &child, has_terminal);
            }
            return Ok(status);
        }
        for origin in signals.wait() {
            // macOS names a sender even for the keys of a terminal.
            let is_from_terminal = has_terminal && (origin.process.is_none() || cfg!(target_os = "macos"));
            let is_from_keyboard = is_from_terminal && matches!(origin.signal, SIGINT | SIGQUIT);
            if origin.signal != SIGCHLD && !is_from_keyboard {
                forward(origin.signal, &child, has_terminal);
            }
        }
    }
}

/// Makes the child write its process ID after `sign`. If this process did, a kill right after the spawn would leave the
/// command running.
fn register_with_janitor(command: &mut Command, pipe: OwnedFd, sign: &'static str) {
    let mut pipe = File::from(pipe);
    let register = move || writeln!(pipe, "{sign}{}", std::process::id());
    // SAFETY: the closure formats a number on the stack and makes system calls. It neither allocates nor locks.
    unsafe { command.pre_exec(register) };
}

/// Returns the exit code that a shell would report for the command. After Ctrl-C, it ends this process instead.
pub(super) fn exit_code(command: &Command, result: io::Result<ExitStatus>) -> ExitCode {
    let status = match result {
        Ok(status) => status,
        Err(error) => {
            eprintln!("triune: cannot run {}: {error}", command.get_program().display());
            return if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_CANNOT_RUN }.into();
        }
    };
    if status.signal() == Some(SIGINT) {
        // A shell continues its script after Ctrl-C unless its child has died of that signal.
        let _exits_below = emulate_default_handler(SIGINT);
    }
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.map_or(ExitCode::FAILURE, |code| ExitCode::from(code as u8))
}

fn forward(signal: c_int, child: &Child, has_terminal: bool) {
    let Some(signal) = Signal::from_named_raw(signal) else { return };
    let pid = Pid::from_child(child);
    let _has_exited = if has_terminal { kill_process(pid, signal) } else { kill_process_group(pid, signal) };
}

fn is_ignored(signal: c_int) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action, the call only writes the current one. Zeroes are a valid value of the struct.
    let action = unsafe {
        libc::sigaction(signal, std::ptr::null(), action.as_mut_ptr());
        action.assume_init()
    };
    action.sa_sigaction == libc::SIG_IGN
}

const FORWARDED: [c_int; 6] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
