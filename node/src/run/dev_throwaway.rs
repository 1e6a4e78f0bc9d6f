//! The temporary directory and the free ports of a throwaway cluster: `triune dev -- COMMAND` or `--free-ports`.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use tokio::net::TcpSocket;
use triune_listener::login::random;

use crate::config::Listener;

/// What a throwaway cluster owns. Dropping it deletes the directory and releases the ports.
pub(crate) struct Throwaway {
    /// An absolute path that only this user can read.
    pub(crate) root: String,
    /// The port of each member's index and listener.
    pub(crate) ports: BTreeMap<(u16, Listener), u16>,
    _reservations: Vec<TcpSocket>,
    /// Runs [`JANITOR`]. `None` on a system without a shell.
    janitor: Option<Child>,
}

impl Throwaway {
    /// Reserves the ports of `members` members, and creates the directory in `TMPDIR`.
    pub(crate) fn create(members: u16) -> anyhow::Result<Self> {
        let mut ports = BTreeMap::new();
        let mut reservations = Vec::new();
        for index in 0..members {
            for listener in Listener::ALL {
                let socket = reserve_port().context("cannot find a free port")?;
                ports.insert((index, listener), socket.local_addr()?.port());
                reservations.push(socket);
            }
        }

        let parent = Some(std::env::temp_dir()).filter(|dir| !dir.as_os_str().is_empty()).unwrap_or("/tmp".into());
        let root = std::path::absolute(parent.join(format!("triune-dev-{:016x}", u64::from_le_bytes(random()))))?;
        let root = root.to_str().context("TMPDIR is not a path in UTF-8")?.to_owned();
        let janitor = start_janitor(&root).ok();
        let throwaway = Self { root, ports, _reservations: reservations, janitor };
        let created = DirBuilder::new().mode(0o700).create(&throwaway.root);
        created.with_context(|| format!("cannot create a directory in {}; set TMPDIR", parent.display()))?;
        Ok(throwaway)
    }

    /// Returns a pipe that takes one line with a process ID. That process is killed if this one is. As for `kill`, a
    /// negative number is a process group.
    pub(super) fn janitor_pipe(&self) -> Option<OwnedFd> {
        self.janitor.as_ref()?.stdin.as_ref()?.as_fd().try_clone_to_owned().ok()
    }
}

impl Drop for Throwaway {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.root)
            && fs::exists(&self.root).unwrap_or(false)
        {
            crate::stderr::print(format!("triune: cannot delete {}: {error}\n", self.root));
            crate::stderr::flush();
        }
        if let Some(janitor) = &mut self.janitor {
            let _already_gone = janitor.kill().and_then(|()| janitor.wait());
        }
    }
}

/// Binds a free port without listening on it.
///
/// While the socket is open, the kernel gives the port to no other process that asks for a free one, and to no outgoing
/// connection. A member can still listen on it at 127.0.0.1, also after a restart, because both sockets have
/// `SO_REUSEADDR`. macOS allows that only if their addresses differ, so this one has the wildcard address.
fn reserve_port() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    let addr = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    // Setting the option first would let the kernel choose a port that is shared in the same way.
    socket.bind(addr)?;
    socket.set_reuseaddr(true)?;
    Ok(socket)
}

fn start_janitor(root: &str) -> io::Result<Child> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", JANITOR, "sh", root]).env_clear();
    // In a group of its own, it survives a signal to the group of this process.
    shell.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Cleans up if this process ends without dropping its [`Throwaway`], as after `kill -9`. The kernel then closes the
/// script's standard input.
const JANITOR: &str =
    r#"if read -r target; then read -r eof; kill -s KILL -- "$target"; fi; command -p rm -rf -- "$1""#;
