//! Follows the moves of groups with a progress bar, by polling the admin API. `triune group` and `triune member` use it.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use triune_console::{Groups, size};

use crate::admin::api::types::path;
use crate::cli::admin::AdminClient;
use crate::progress::{self, Unit};

/// Returns the first state from `groups` on that `is_done`.
pub(in crate::cli) async fn follow(
    admin: &mut AdminClient,
    label: &'static str,
    groups: Groups,
    is_done: impl Fn(&Groups) -> bool,
) -> anyhow::Result<Groups> {
    follow_with(async || admin.get(path::GROUPS_LINEARIZABLE).await, label, groups, is_done).await
}

/// Like [`follow`], with another way to `poll`. Moves can take hours, so both outlast elections and restarts.
pub(in crate::cli) async fn follow_with(
    mut poll: impl AsyncFnMut() -> anyhow::Result<Groups>,
    label: &'static str,
    mut groups: Groups,
    is_done: impl Fn(&Groups) -> bool,
) -> anyhow::Result<Groups> {
    let mut display = MoveDisplay::new(label, "moves");
    let mut answered_at = Instant::now();
    while !is_done(&groups) {
        display.update(
            groups.moves().count() as u64,
            format!("{} left", size(groups.bytes_left())),
            groups.blocked_reason(),
        );
        tokio::time::sleep(POLL_INTERVAL).await;
        match poll().await {
            Ok(newer) => {
                groups = newer;
                answered_at = Instant::now();
            }
            Err(_) if answered_at.elapsed() < SILENCE_MAX => {}
            Err(error) => {
                return Err(
                    error.context("the operation continues in the background; follow it with `triune group list`")
                );
            }
        }
    }
    Ok(groups)
}

/// A progress bar of the moves that are left, which also says why they are blocked.
pub(in crate::cli) struct MoveDisplay {
    bar: ProgressBar,
    /// Why a move was blocked at the last update.
    blocked_reason: Option<String>,
}

impl MoveDisplay {
    pub(in crate::cli) fn new(label: &'static str, noun: &'static str) -> Self {
        Self { bar: progress::bar(label, Unit::Count(noun), Some(0)), blocked_reason: None }
    }

    /// Shows how many are `left`. A `blocked_reason` replaces the `message`.
    pub(in crate::cli) fn update(&mut self, left: u64, message: String, blocked_reason: Option<String>) {
        // The cluster plans further moves as it goes, so the total is the peak number seen so far.
        let total = self.bar.length().unwrap_or(0).max(left);
        self.bar.set_length(total);
        self.bar.set_position(total - left);

        self.bar.set_message(blocked_reason.clone().unwrap_or(message));
        // The log of a script has no bar, but needs the reason too.
        if let Some(reason) = &blocked_reason
            && blocked_reason != self.blocked_reason
            && !progress::is_visible()
        {
            eprintln!("{reason}");
        }
        self.blocked_reason = blocked_reason;
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long polls may fail before the command fails.
pub(in crate::cli) const SILENCE_MAX: Duration = Duration::from_secs(60);
