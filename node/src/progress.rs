//! Progress bars on stderr. They are drawn only on a terminal, and dropping a bar erases it.

use std::sync::LazyLock;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

/// What a bar counts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// Only the time and the message are shown.
    None,
    Bytes,
    /// Things with this plural noun, such as "records".
    Count(&'static str),
}

/// Shows a bar, or a spinner if the total is unknown.
pub(crate) fn bar(label: &'static str, unit: Unit, total: Option<u64>) -> ProgressBar {
    let stats = match (unit, total) {
        (Unit::None, _) => "{spinner} {elapsed}".to_owned(),
        (Unit::Bytes, None) => "{spinner} {bytes}, {bytes_per_sec}".to_owned(),
        (Unit::Bytes, Some(_)) => "[{bar:20}] {bytes} of {total_bytes}, {eta} left".to_owned(),
        (Unit::Count(noun), None) => format!("{{spinner}} {{human_pos}} {noun}"),
        (Unit::Count(noun), Some(_)) => format!("[{{bar:20}}] {{human_pos}} of {{human_len}} {noun}, {{elapsed}}"),
    };
    let style = ProgressStyle::with_template(&format!("{label} {stats}  {{msg}}")).expect("the templates are valid");
    let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::hidden());
    let bar = BARS.add(bar.with_style(style.progress_chars("=> ").tick_chars(r"-\|/ ")));
    if is_visible() {
        bar.tick();
        bar.enable_steady_tick(TICK_INTERVAL);
    }
    bar
}

pub(crate) fn is_visible() -> bool {
    *IS_VISIBLE
}

/// Runs `print`, whose lines appear above the bars.
pub(crate) fn above<T>(print: impl FnOnce() -> T) -> T {
    if is_visible() { BARS.suspend(print) } else { print() }
}

#[cfg(target_os = "linux")]
fn is_in_foreground() -> bool {
    // This reads `/proc`, because a process group outside this PID namespace has the number 0, which rustix cannot return.
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = Vec::from_iter(stat.rsplit(") ").next().unwrap_or_default().split(' '));
    matches!(fields[..], [_, _, group, _, _, foreground, ..] if group == foreground)
}

#[cfg(not(target_os = "linux"))]
fn is_in_foreground() -> bool {
    rustix::termios::tcgetpgrp(std::io::stderr()) == Ok(rustix::process::getpgrp())
}

/// Whether stderr is a terminal, and this process is in its foreground. A job in the background would draw over the
/// shell's prompt.
static IS_VISIBLE: LazyLock<bool> = LazyLock::new(|| is_in_foreground() && !ProgressDrawTarget::stderr().is_hidden());
static BARS: LazyLock<MultiProgress> = LazyLock::new(|| {
    MultiProgress::with_draw_target(if is_visible() {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    })
});
const TICK_INTERVAL: Duration = Duration::from_millis(200);
