//! The progress bars of `triune start` on a terminal: joining until the member is ready, and draining while a stopping
//! member transfers the leadership of its groups.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use triune_member::MemberClient;
use triune_member::host::Metrics;

use crate::progress::{self, Unit};

/// Draws the bars while `running` runs, and erases them before it returns.
///
/// They have a thread of their own, because drawing blocks while the terminal is paused.
pub(super) async fn show_during<T>(
    member_client: Arc<MemberClient>,
    metrics: Arc<Metrics>,
    stop: watch::Receiver<bool>,
    running: impl Future<Output = T>,
) -> T {
    let (finish, finished) = oneshot::channel::<()>();
    let (report_erased, erased) = oneshot::channel::<()>();
    let draw = move || {
        let Ok(runtime) = Builder::new_current_thread().enable_time().build() else { return };
        runtime.block_on(async {
            tokio::select! {
                never = show(member_client, metrics, stop) => match never {},
                _ = finished => {}
            }
        });
        drop(report_erased);
    };
    let _runs_without_bars = thread::Builder::new().name("progress".into()).spawn(draw);
    let result = running.await;
    drop(finish);
    let _terminal_is_paused = timeout(ERASE_TIMEOUT, erased).await;
    result
}

/// Draws the bars until it is dropped.
async fn show(member_client: Arc<MemberClient>, metrics: Arc<Metrics>, mut stop: watch::Receiver<bool>) -> Infallible {
    let until_stopped = async {
        joining(&member_client, &metrics).await;
        pending().await
    };
    tokio::select! {
        () = until_stopped => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
    draining(&member_client).await
}

/// Shows the snapshot that arrives, or else the entries to apply, or else why the member is not ready.
async fn joining(member_client: &MemberClient, metrics: &Metrics) {
    let mut shown = Unit::None;
    let mut bar = progress::bar("joining", shown, None);
    while let Some(reason) = member_client.not_ready().await {
        let (unit, done, total, message) = match member_client.status().await {
            _ if let Some((offset, bytes)) = metrics.incoming_snapshot() => (Unit::Bytes, offset, bytes, "snapshot"),
            Some((_, status)) if status.applied < status.commit => {
                (Unit::Count("entries"), status.applied, status.commit, "")
            }
            Some(_) => (Unit::None, 0, 0, reason),
            None => (Unit::None, 0, 0, "waiting for the cluster"),
        };
        // A bar cannot change its unit.
        if unit != shown {
            bar.finish_and_clear();
            bar = progress::bar("joining", unit, Some(total));
            shown = unit;
        }
        bar.set_length(total);
        bar.set_position(done);
        bar.set_message(message);
        sleep(POLL_INTERVAL).await;
    }
}

/// Counts the groups whose leadership the member has transferred.
async fn draining(member_client: &MemberClient) -> Infallible {
    let groups_led = async || member_client.status().await.map_or(0, |(_, status)| status.groups_led);
    let total = groups_led().await;
    let unit = if total == 0 { Unit::None } else { Unit::Count("leadership transfers") };
    let bar = progress::bar("draining", unit, Some(total));
    loop {
        sleep(POLL_INTERVAL).await;
        bar.set_position(total.saturating_sub(groups_led().await));
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ERASE_TIMEOUT: Duration = Duration::from_secs(1);
