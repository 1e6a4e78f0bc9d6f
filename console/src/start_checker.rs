//! Reads the files that the member's next start needs, and tries its certificates on its peers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use triune_listener::tls::Certificates;
use triune_member::MemberClient;

use crate::blocking::blocking;
use crate::problems::StartCheck;
use crate::settings::StartFiles;

#[derive(Debug)]
pub(crate) struct StartChecker {
    certificates: Arc<Certificates>,
    files: Arc<dyn StartFiles>,
    /// Held while the files are read, so that a file system that hangs blocks only one thread.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The result of the last reading, and when that ended. The first is the start itself.
    latest: Arc<Mutex<(StartCheck, Instant)>>,
}

impl StartChecker {
    pub(crate) fn new(certificates: Arc<Certificates>, files: Arc<dyn StartFiles>) -> Self {
        let latest = Arc::new(Mutex::new((StartCheck::default(), Instant::now())));
        Self { certificates, files, turn: Arc::default(), latest }
    }

    /// Reads the files now, because a script may ask for the status right after it has replaced them.
    ///
    /// A busy machine can be too slow for that, so an earlier result serves for a few seconds. Returns `None` after that.
    pub(crate) async fn check(&self, member_client: &MemberClient) -> Option<StartCheck> {
        _ = tokio::time::timeout(WAIT_MAX, self.read(peer_addrs(member_client))).await;
        let (check, read_at) = &*self.latest.lock();
        (read_at.elapsed() < AGE_MAX).then(|| check.clone())
    }

    async fn read(&self, peers: Vec<String>) {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let certificates = Arc::clone(&self.certificates);
        let files = Arc::clone(&self.files);
        let latest = Arc::clone(&self.latest);
        // In a task, so that a check which outlasts its caller still leaves its result.
        let _cancelled = tokio::spawn(async move {
            let _turn = turn;
            let of_peers = certificates.error_with_peers(&peers).await;
            let read = move || StartCheck {
                certificate_error: certificates.error_of_files().or(of_peers),
                unusable: files.unusable(),
            };
            let check = blocking(read).await;
            *latest.lock() = (check, Instant::now());
        })
        .await;
    }
}

fn peer_addrs(member_client: &MemberClient) -> Vec<String> {
    let topology = member_client.topology();
    let topology = topology.borrow();
    topology
        .members
        .iter()
        .filter(|member| member.node() != topology.node)
        .map(|member| member.peer_addr.clone())
        .collect()
}

/// A status poll times out after a second.
const WAIT_MAX: Duration = Duration::from_millis(700);
/// More than two sampling intervals.
const AGE_MAX: Duration = Duration::from_secs(5);
