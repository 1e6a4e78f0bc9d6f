//! Reads the files that the member's next start needs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use triune_listener::tls::Certificates;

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
    pub(crate) async fn check(&self) -> Option<StartCheck> {
        _ = tokio::time::timeout(WAIT_MAX, self.read()).await;
        let (check, read_at) = &*self.latest.lock();
        (read_at.elapsed() < AGE_MAX).then(|| check.clone())
    }

    async fn read(&self) {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let certificates = Arc::clone(&self.certificates);
        let files = Arc::clone(&self.files);
        let latest = Arc::clone(&self.latest);
        blocking(move || {
            let _turn = turn;
            let check = StartCheck { certificate_error: certificates.error_of_files(), unusable: files.unusable() };
            *latest.lock() = (check, Instant::now());
        })
        .await;
    }
}

/// A status poll times out after a second.
const WAIT_MAX: Duration = Duration::from_millis(700);
/// More than two sampling intervals.
const AGE_MAX: Duration = Duration::from_secs(5);
