//! Asks a member about the groups, and follows their moves with a progress bar.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use triune_console::{Groups, size};

use crate::admin::api::groups::{GroupsRequest, PATH};
use crate::cli::client::Session;
use crate::progress::{self, Unit};

pub(in crate::cli) async fn ask(session: &mut Session<'_>, request: GroupsRequest) -> anyhow::Result<Groups> {
    serde_json::from_str(&session.call::<_, String>(PATH, request).await?).context("cannot read the list of groups")
}

/// Returns the first state from `groups` on that `is_done`. Moves can take hours, so it outlasts elections and restarts.
pub(in crate::cli) async fn follow(
    session: &mut Session<'_>,
    label: &'static str,
    mut groups: Groups,
    is_done: impl Fn(&Groups) -> bool,
) -> anyhow::Result<Groups> {
    let bar = progress::bar(label, Unit::Count("moves"), Some(0));
    let (mut answered_at, mut obstacle) = (Instant::now(), None);
    while !is_done(&groups) {
        let left = groups.moves().count() as u64;
        let total = bar.length().unwrap_or(0).max(left);
        bar.set_length(total);
        bar.set_position(total - left);
        let before = std::mem::replace(&mut obstacle, groups.obstacle());
        bar.set_message(obstacle.clone().unwrap_or_else(|| format!("{} left", size(groups.bytes_left()))));
        // The log of a script needs the reason too.
        if let Some(reason) = obstacle.as_ref().filter(|_| obstacle != before && !progress::is_visible()) {
            eprintln!("{reason}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        match ask(session, GroupsRequest::linearizable()).await {
            Ok(now) => (groups, answered_at) = (now, Instant::now()),
            Err(_) if answered_at.elapsed() < SILENCE_MAX => {}
            Err(error) => return Err(error.context("the cluster goes on; follow it with `triune group list`")),
        }
    }
    Ok(groups)
}

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SILENCE_MAX: Duration = Duration::from_secs(60);
