//! The filter of the log, which can change while the process runs. All members of `triune dev` share one.

use std::sync::OnceLock;

use parking_lot::Mutex;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::{Registry, reload};

/// The levels of this process, as `--log-level` takes them.
pub(crate) struct LogLevel {
    /// The level from the settings.
    pub(crate) configured: String,
    current: Mutex<String>,
    filter: reload::Handle<Targets, Registry>,
}

impl LogLevel {
    /// Creates the filter for the subscriber of this process. Only that of the first call can be changed later.
    pub(crate) fn install(level: &str) -> anyhow::Result<reload::Layer<Targets, Registry>> {
        let (layer, filter) = reload::Layer::new(level.parse::<Targets>()?);
        INSTALLED.get_or_init(|| Self { configured: level.into(), current: Mutex::new(level.into()), filter });
        Ok(layer)
    }

    /// Returns `None` in a process that has not started its log, as in a test.
    pub(crate) fn installed() -> Option<&'static Self> {
        INSTALLED.get()
    }

    pub(crate) fn current(&self) -> String {
        self.current.lock().clone()
    }

    /// Changes the level until the process ends.
    pub(crate) fn set(&self, level: &str) -> anyhow::Result<()> {
        let targets = level.parse::<Targets>()?;
        let mut current = self.current.lock();
        // Before the change, so that a log which falls silent says why.
        tracing::warn!(from = *current, to = level, "changing the log level");
        self.filter.reload(targets)?;
        level.clone_into(&mut current);
        Ok(())
    }
}

static INSTALLED: OnceLock<LogLevel> = OnceLock::new();
