//! Sets up logging to stderr, as text or JSON, and writes the log's first lines.

use std::fmt::Debug;
use std::io::{self, IsTerminal as _, Write};

use tracing::field::Field;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, fmt};
use triune_member::host::available_memory;

use crate::config::{LogFormat, Origin, Resolved, memory_warnings, variables};
use crate::log_level::LogLevel;
use crate::printable::printable;
use crate::stderr;

/// Starts logging.
///
/// # Errors
/// When the level does not parse, or the thread that writes the log cannot start.
pub(super) fn init(config: &Resolved) -> anyhow::Result<()> {
    let node = &config.node;
    let filter = LogLevel::install(&node.log_level)
        .map_err(|error| anyhow::anyhow!("node.log_level = {:?}: {error}", node.log_level))?;
    stderr::start()?;
    let lines = fmt::layer().with_writer(|| Stderr).with_thread_names(true).with_target(false);
    let layer = match node.log {
        LogFormat::Text => lines
            .with_ansi(io::stderr().is_terminal())
            .fmt_fields(fmt::format::debug_fn(write_field).delimited(" "))
            .boxed(),
        LogFormat::Json => lines.json().boxed(),
    };
    let _already = tracing_subscriber::registry().with(layer.with_filter(filter)).try_init();

    let chosen = config.settings().iter().filter(|setting| setting.origin != Origin::Default);
    let settings = Vec::from_iter(chosen.map(|setting| format!("{}={}", setting.key, setting.value))).join(" ");
    tracing::info!(version = env!("CARGO_PKG_VERSION"), member = node.name, settings, "starting Triune");
    let unknown = variables::unknown();
    if !unknown.is_empty() {
        tracing::info!(variables = unknown.join(" "), "ignoring variables that are not settings");
    }
    for warning in memory_warnings(config, available_memory()) {
        tracing::warn!("{warning}");
    }
    for setting in config.settings() {
        tracing::debug!(key = setting.key, value = setting.value, origin = %setting.origin, "setting");
    }
    Ok(())
}

/// Writes one field of a line. It may have a name that a client has chosen, with line breaks or escape codes.
fn write_field(line: &mut fmt::format::Writer<'_>, field: &Field, value: &dyn Debug) -> std::fmt::Result {
    let value = printable(&format!("{value:?}"));
    if field.name() == "message" { write!(line, "{value}") } else { write!(line, "{field}={value}") }
}

/// Queues the log for standard error. Each write gets one whole event.
struct Stderr;

impl Write for Stderr {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        stderr::print(String::from_utf8_lossy(event).into_owned());
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
