//! Finds out whether the other members would accept this one's certificate files after a restart.
//!
//! Open connections keep working whatever the files have, so only a new handshake shows that. A member tries each peer
//! once after its own files have changed, and again until that succeeds. A peer whose files change does the same.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use triune_transport::tcp::Stream;

use super::peers::Settings;
use super::pem::Files;
use super::reload::{Reloading, Source as _};

/// The handshakes of one member with its peers.
pub(super) struct Trials {
    config: Arc<Reloading<Settings>>,
    /// The files at the start. A peer that rejects them never connects, which is a problem of its own.
    first: Files,
    /// The files with which the last handshake with each address succeeded.
    accepted: Mutex<BTreeMap<String, Files>>,
}

impl Trials {
    pub(super) fn new(config: Arc<Reloading<Settings>>) -> Self {
        Self { first: config.files_in_use(), config, accepted: Mutex::default() }
    }

    /// Returns the address of a peer with which a handshake fails, and the reason. One that is down does not count.
    pub(super) async fn failure(&self, addrs: &[String]) -> Option<(String, io::Error)> {
        let config = Arc::clone(&self.config);
        let files = spawn_blocking(move || Files::read(config.source().paths())).await.ok()?;
        let is_untried = |addr: &&String| *self.accepted.lock().get(*addr).unwrap_or(&self.first) != files;
        let untried = Vec::from_iter(addrs.iter().filter(is_untried));
        if untried.is_empty() {
            return None;
        }

        // Files that are unusable by themselves are reported elsewhere.
        let client = self.config.source().build(&files).ok()?.client;
        let results = join_all(untried.iter().map(|addr| shake_hands(addr, Arc::clone(&client)))).await;
        let mut failure = None;
        for (addr, result) in untried.into_iter().zip(results) {
            match result {
                Some(Ok(())) => _ = self.accepted.lock().insert(addr.clone(), files.clone()),
                Some(Err(error)) => failure = Some((addr.clone(), error)),
                None => {}
            }
        }
        failure
    }
}

/// Omits the contents of the files, which include a private key.
impl std::fmt::Debug for Trials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trials").finish_non_exhaustive()
    }
}

/// Returns `None` if the peer is down.
async fn shake_hands(addr: &str, config: Arc<ClientConfig>) -> Option<io::Result<()>> {
    let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await.ok()?.ok()?;
    let verdict = async {
        let mut stream = Stream::connect_tls(socket, config, addr).await?;
        // In TLS 1.3 the server checks the client's certificate last, so its rejection arrives as the first read.
        let _may_be_closed = stream.shutdown().await;
        match stream.read(&mut [0]).await {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(()),
        }
    };
    Some(timeout(VERDICT_TIMEOUT, verdict).await.unwrap_or_else(|elapsed| Err(elapsed.into())))
}

/// A status poll waits a little longer, so a peer that is down does not delay it.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(600);
const VERDICT_TIMEOUT: Duration = Duration::from_secs(3);
