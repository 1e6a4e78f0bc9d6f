//! Sets up logging to stderr, as text or JSON, and writes the log's first lines.

use std::io::{self, IsTerminal as _, Write};

use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, fmt};
use triune_member::host::{available_memory, member_name};
use triune_transport::NodeId;

use crate::config::{LogFormat, Origin, Resolved, memory_warnings, variables};
use crate::log_level::LogLevel;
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
        LogFormat::Text => lines.with_ansi(io::stderr().is_terminal()).boxed(),
        LogFormat::Json => lines.json().boxed(),
    };
    let _already = tracing_subscriber::registry().with(layer.with_filter(filter)).try_init();

    let chosen = config.settings().iter().filter(|setting| setting.origin != Origin::Default);
    let settings = Vec::from_iter(chosen.map(|setting| format!("{}={}", setting.key, setting.value))).join(" ");
    tracing::info!(version = env!("CARGO_PKG_VERSION"), member = node.name, settings, "starting Triune");
    for warning in variables::misspelt_settings() {
        tracing::warn!("{warning}");
    }
    for warning in memory_warnings(config, available_memory()) {
        tracing::warn!("{warning}");
    }
    for setting in config.settings() {
        tracing::debug!(key = setting.key, value = setting.value, origin = %setting.origin, "setting");
    }
    Ok(())
}

/// Queues the log for standard error, with member names for disk IDs. Each write gets one whole event.
struct Stderr;

impl Write for Stderr {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        stderr::print(with_names(&String::from_utf8_lossy(event), member_name));
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Replaces disk IDs with member names. The code that logs these IDs knows no names, and many IDs are inside lists and
/// errors, so this works on the finished text. An ID stays after the word "disk" and in the name of a file.
fn with_names(mut rest: &str, name_of: impl Fn(NodeId) -> Option<String>) -> String {
    let mut named = String::with_capacity(rest.len());
    while let Some(start) = rest.find(|c: char| c.is_ascii_hexdigit()) {
        let (before, from) = rest.split_at(start);
        let (digits, after) = from.split_at(from.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(from.len()));
        named += before;
        let may_replace = digits.len() >= ID_DIGITS_MIN && !named.ends_with("disk ") && !named.ends_with(['-', '/']);
        let disk = if may_replace { u64::from_str_radix(digits, 16).ok().map(NodeId) } else { None };
        match disk.and_then(&name_of) {
            Some(name) => {
                // The `Debug` form of an ID begins with this letter.
                if named.ends_with('n') {
                    named.pop();
                }
                named += &name;
            }
            None => named += digits,
        }
        rest = after;
    }
    named + rest
}

/// Shorter numbers are not taken for IDs. IDs are random, and printed without leading zeros.
const ID_DIGITS_MIN: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_disk_ids_become_names() {
        let name_of = |disk| (disk == NodeId(0xf0a_8a60_1244_60cb)).then(|| "m2".to_owned());
        for (line, expected) in [
            ("peer=ID é silent=[nID, n54ac163e2f11d466]", "peer=m2 é silent=[m2, n54ac163e2f11d466]"),
            ("\x1b[0mID {\"peer\":\"ID\"}", "\x1b[0mm2 {\"peer\":\"m2\"}"),
            ("disk ID, data/retired-ID, ID00", "disk ID, data/retired-ID, ID00"),
        ] {
            let [line, expected] = [line, expected].map(|text| text.replace("ID", "f0a8a60124460cb"));
            assert_eq!(with_names(&line, name_of), expected);
        }
    }
}
