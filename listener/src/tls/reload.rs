//! Rebuilds a TLS configuration when its files change. Open connections keep the one that they started with.
//!
//! 1. Contents are compared, not timestamps, so renames and swapped symbolic links are noticed.
//! 2. Files are used only when two consecutive polls agree. A half-written chain can be valid by itself.
//! 3. Unusable files leave the configuration as it is. They are retried, because a certificate may become valid later.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Files;
use super::error::TlsError;
use super::subject::Validity;

/// Describes a configuration that is built from files.
pub(super) trait Source {
    type Config;
    /// Names the ports in the log.
    const PORTS: &str;

    fn paths(&self) -> Vec<&Path>;
    fn build(&self, files: &Files) -> Result<Self::Config, TlsError>;
    /// Returns the dates in the files of the certificate and of the CA, each with a label for the metrics.
    fn validities(&self, files: &Files) -> [(&'static str, Option<Validity>); 2];
}

/// A configuration that is reloaded when its files change. Its owner must call [`Self::poll`] regularly.
pub(super) struct Reloading<S: Source> {
    source: S,
    current: Mutex<Arc<S::Config>>,
    state: Mutex<State>,
}

struct State {
    in_use: Files,
    last_read: Files,
    /// Whether `last_read` is unusable, and that has been logged.
    has_failed: bool,
}

impl<S: Source> Reloading<S> {
    pub(super) fn new(source: S) -> Result<Arc<Self>, TlsError> {
        let files = Files::read(source.paths());
        let current = Mutex::new(Arc::new(source.build(&files)?));
        let state = Mutex::new(State { in_use: files.clone(), last_read: files, has_failed: false });
        Ok(Arc::new(Self { source, current, state }))
    }

    pub(super) const fn source(&self) -> &S {
        &self.source
    }

    pub(super) fn files_in_use(&self) -> Files {
        self.state.lock().in_use.clone()
    }

    pub(super) fn current(&self) -> Arc<S::Config> {
        Arc::clone(&self.current.lock())
    }

    /// Returns the dates of the certificates that are in use, whatever their files have now.
    pub(super) fn validities(&self) -> [(&'static str, Option<Validity>); 2] {
        self.source.validities(&self.state.lock().in_use)
    }

    pub(super) fn is_stale(&self) -> bool {
        self.state.lock().has_failed
    }

    /// Reads the files, and checks them if they are not those in use. This can block.
    pub(super) fn error_of_files(&self) -> Option<TlsError> {
        let files = Files::read(self.source.paths());
        let is_in_use = files == self.state.lock().in_use;
        if is_in_use { None } else { self.source.build(&files).err() }
    }

    /// Reads the files, and rebuilds the configuration if they have changed. This can block.
    pub(super) fn poll(&self) {
        let files = Files::read(self.source.paths());
        let mut state = self.state.lock();
        if files != state.last_read {
            // The files may still be being written, so wait for the next poll.
            state.last_read = files;
            state.has_failed = false;
        } else if files != state.in_use {
            match self.source.build(&files) {
                Ok(config) => {
                    *self.current.lock() = Arc::new(config);
                    state.in_use = files;
                    state.has_failed = false;
                    tracing::info!(ports = S::PORTS, "TLS certificates reloaded");
                }
                Err(_) if state.has_failed => {}
                Err(error) => {
                    state.has_failed = true;
                    let error = format!("{:#}", anyhow::Error::new(error));
                    tracing::warn!(
                        ports = S::PORTS,
                        error,
                        "cannot reload TLS certificates; keeping the previous ones"
                    );
                }
            }
        }
    }
}

/// Omits the contents of the files, which include a private key.
impl<S: Source> fmt::Debug for Reloading<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.source.paths()).finish()
    }
}
