//! `triune promote`: fences the primary, and fails over to its standby.
//!
//! `triune_member::recovery::archive` explains the objects. Each step is idempotent, so a failed command is simply run
//! again.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use triune_listener::login::random;
use triune_member::clock::wall_ms;
use triune_member::recovery::archive::{Archive, CutKey, End, Manifest, StandbyRecord, WallTime};

use super::parse_url;
use crate::backup::archive::choose;
use crate::cli::client::parse_timeout;
use crate::cli::output::print_line;
use crate::config::ArchiveUrl;
use crate::progress::{self, Unit};

#[derive(Debug, Args)]
#[command(after_help = "A promotion cannot be undone. To fail back, make the old primary a standby and promote it.")]
pub(crate) struct Options {
    /// Archive URL, as passed to --standby
    #[arg(value_parser = parse_url)]
    url: ArchiveUrl,
    /// Switch over without data loss: wait until the primary has stopped and archived its last write. The primary must
    /// be running
    #[arg(long)]
    drain: bool,
    /// How long --drain waits for the primary
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_timeout, requires = "drain")]
    timeout: Duration,
    /// ID of the standby to promote, if there are several; see `triune archive list`
    #[arg(long, value_name = "ID", value_parser = |text: &str| u64::from_str_radix(text, 16))]
    standby: Option<u64>,
    /// Fence the primary even if the standby is not ready. The service is unavailable until all standby members have
    /// caught up
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let archive = choose(&options.url, None)?;
    let end = match archive.end()? {
        Some(end) => end,
        None => promote(&archive, options)?,
    };
    ensure!(
        options.standby.is_none_or(|standby| standby == end.standby),
        "the standby {:016x} was promoted instead",
        end.standby
    );

    let loss = if archive.manifest(end.cut)?.is_final() { "nothing is lost" } else { "any later write is lost" };
    print_line(&format!(
        "standby {:016x} takes over from {} at {}; {loss}\nnext: when `triune status` shows its members, send the \
         clients there",
        end.standby,
        archive.directory(),
        WallTime(end.cut.wall_time_ms)
    ));
    Ok(ExitCode::SUCCESS)
}

/// Returns the end, which may be that of another promotion.
fn promote(archive: &Archive, options: &Options) -> anyhow::Result<End> {
    // The fence stops the old cluster permanently, so everything that can fail is checked before.
    let standby = choose_standby(archive, options.standby)?;
    if !options.force && !archive.is_fenced()? {
        await_ready(archive, standby)?;
    }
    let last = last_manifest(archive)?;
    if options.drain && archive.newest_cut(|_| true)?.is_some_and(|newest| !newest.is_restorable()) {
        bail!("the archive has a gap, so writes would be lost; wait for the next base snapshot, or omit --drain");
    }
    archive.put_fence()?;

    if options.drain {
        ensure!(
            await_final_cut(archive, options.timeout)?,
            "the primary did not archive its last write within {:?}. It is fenced, and stops accepting writes once \
             it detects that. Run this command again; without --drain, unarchived writes are lost",
            options.timeout
        );
    } else if last.lag_ms_max > 0 {
        // A cluster that cannot reach the bucket accepts writes for this long. Its clocks may drift by 2 %.
        let lag_max = Duration::from_millis(last.lag_ms_max + last.lag_ms_max / 50);
        await_final_cut(archive, lag_max + COMMIT_MAX)?;
    }

    for _ in 0..CLAIM_ATTEMPTS {
        let began = Instant::now();
        let has_lock = archive.try_lock_promotion(u64::from_le_bytes(random()), wall_ms(), wall_ms() + LOCK_TTL_MS)?;
        if let Some(end) = archive.end()? {
            return Ok(end);
        }
        if has_lock {
            let end = End { cut: last_manifest(archive)?.key, standby };
            // Another promotion ignores an expired claim, so the upload must finish well before the expiry.
            ensure!(began.elapsed() < CLAIM_USE_MAX, "the bucket is too slow; run this command again");
            archive.put_end(&end)?;
            return Ok(end);
        }
        // Jitter keeps two concurrent promotions from colliding again.
        sleep(Duration::from_millis(u64::from_le_bytes(random()) % 1_000));
    }
    bail!("another promotion is in progress; if it crashed, run this command again in {} s", LOCK_TTL_MS / 1_000)
}

fn choose_standby(archive: &Archive, wanted: Option<u64>) -> anyhow::Result<u64> {
    let mut standbys = BTreeSet::from_iter(archive.standbys()?.iter().map(|record| record.standby));
    standbys.retain(|standby| wanted.is_none_or(|wanted| wanted == *standby));
    let first = standbys.pop_first().with_context(|| {
        let which = if wanted.is_some() { "no such standby" } else { "no standby" };
        format!("{which} follows {}, so nothing was changed; start one with --standby", archive.directory())
    })?;
    ensure!(standbys.is_empty(), "several standbys follow the archive; see `triune archive list`, and pass --standby");
    Ok(first)
}

/// Fails unless all members of the standby follow the archive. One that has just started gets a grace period.
fn await_ready(archive: &Archive, standby: u64) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let mut records = archive.standbys()?;
        records.retain(|record| record.standby == standby);
        let Some(not_ready_reason) = StandbyRecord::not_ready_reason(&records, wall_ms()) else { return Ok(()) };
        ensure!(
            began.elapsed() < READY_WAIT,
            "nothing was changed, because the standby is not ready: {not_ready_reason}. A promotion cannot skip a missing or \
             corrupt object; in that case, use `triune restore --at`"
        );
        sleep(POLL_INTERVAL);
    }
}

fn last_manifest(archive: &Archive) -> anyhow::Result<Manifest> {
    let cut = archive.newest_cut(CutKey::is_restorable)?.context("the archive has no restore point yet")?;
    Ok(archive.manifest(cut)?)
}

/// Returns whether the old cluster has stopped, and archived all its writes, within `time`.
fn await_final_cut(archive: &Archive, time: Duration) -> anyhow::Result<bool> {
    let _bar = progress::bar("waiting for the primary to stop", Unit::None, None);
    let began = Instant::now();
    while !last_manifest(archive)?.is_final() {
        if began.elapsed() >= time {
            return Ok(false);
        }
        sleep(POLL_INTERVAL);
    }
    Ok(true)
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const READY_WAIT: Duration = Duration::from_secs(5);
/// The maximum time that an admitted write can wait for its commit.
const COMMIT_MAX: Duration = Duration::from_secs(6);
const CLAIM_ATTEMPTS: u32 = 10;
/// How long the promotion lock is valid.
const LOCK_TTL_MS: u64 = 120_000;
/// Leaves 30 s for the upload, and a minute for clock skew.
const CLAIM_USE_MAX: Duration = Duration::from_secs(30);
