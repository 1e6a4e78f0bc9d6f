//! `triune promote`: fences the primary, and fails over to its standby. [`Promotion`] has the steps.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use triune_listener::login::random;
use triune_member::clock::wall_ms;
use triune_member::recovery::archive::{
    Archive, ArchiveError, End, Promotion, PromotionError, PromotionIo, PromotionMode, PromotionStep, Succession,
    WallTime,
};

use super::parse_url;
use crate::backup::archive::choose;
use crate::cli::client::parse_timeout;
use crate::cli::output::print_line;
use crate::config::ArchiveUrl;

#[derive(Debug, Args)]
#[command(
    after_help = "A promotion cannot be undone. To fail back, make the old primary a standby and promote it.\n\n\
    Exit status: 0 if the new cluster has committed a write; 1 if the promotion was rejected or aborted; 3 if it is \
    unfinished or the bucket does not respond, and the command must be run again."
)]
pub(crate) struct Options {
    /// Archive URL, as passed to --standby
    #[arg(value_parser = parse_url)]
    url: ArchiveUrl,
    /// Switch over without data loss: pause the primary until the standby has its last write. If that fails, the
    /// primary resumes
    #[arg(long)]
    drain: bool,
    /// Run all checks, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Cancel an unfinished promotion, so that the primary resumes
    #[arg(long, conflicts_with_all = ["drain", "dry_run", "force", "standby"])]
    abort: bool,
    /// Time limit of each step. The first, which only checks, takes at most 15 s
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_timeout)]
    timeout: Duration,
    /// ID of the standby to promote, if there are several; see `triune archive list`
    #[arg(long, value_name = "ID", value_parser = |text: &str| u64::from_str_radix(text, 16))]
    standby: Option<u64>,
    /// Take over at the standby's last complete restore point, even if it reports a problem or the primary allows no
    /// standby
    #[arg(long, conflicts_with = "drain")]
    force: bool,
}

/// The real clocks, and the progress on standard error.
struct Terminal {
    started: Instant,
    /// An abort runs only two of the steps, so their numbers would mislead.
    shows_steps: bool,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let Err(error) = promote(options) else { return Ok(ExitCode::SUCCESS) };
    if let Some(PromotionError::Undecided(_) | PromotionError::Unknown(_) | PromotionError::NotServing(_)) =
        error.downcast_ref::<PromotionError>()
    {
        crate::cli::output::print_error(&error);
        return Ok(ExitCode::from(EXIT_UNFINISHED));
    }
    Err(error)
}

fn promote(options: &Options) -> anyhow::Result<()> {
    let current = choose(&options.url, None).map_err(lookup_failed)?;
    let terminal = Terminal { started: Instant::now(), shows_steps: !options.abort };
    let mode = match options {
        Options { drain: true, .. } => PromotionMode::Switchover,
        Options { force: true, .. } => PromotionMode::Forced,
        _ => PromotionMode::Failover,
    };
    let of_current =
        Promotion { archive: &current, io: &terminal, mode, standby: options.standby, timeout: options.timeout };
    // After the roll call of a dry run, the warnings include what the members have just rehearsed.
    let ready_standby = options.dry_run.then(|| of_current.dry_run()).transpose()?;
    if !options.abort {
        for warning in of_current.warnings()? {
            eprintln!("warning: {warning}");
        }
    }
    if let Some(standby) = ready_standby {
        print_line(&format!(
            "standby {standby:016x} could take over from {}; nothing was changed",
            current.directory()
        ));
        return Ok(());
    }

    let predecessor = predecessor(options, &current).map_err(lookup_failed)?;
    let archive = predecessor.as_ref().unwrap_or(&current);
    let promotion = Promotion { archive, ..of_current };
    if options.abort {
        promotion.abort()?;
        print_line("no promotion is in progress now; a paused primary resumes when it has read that from the bucket");
        return Ok(());
    }

    let end = promotion.run()?;
    if predecessor.is_some() {
        // The earlier promotion must not look like the rescue of a cluster that is lost now.
        let no_standby = format!("no standby follows {}", current.directory());
        of_current.ping().context(no_standby.clone())?;
        print_line(&format!("{no_standby}, which serves since this earlier promotion:"));
    }
    if options.force {
        eprintln!("warning: a primary without --archive-allow-standby is not fenced; make sure that it stays down");
    }
    print_result(archive, &end);
    Ok(())
}

/// Returns the archive that a repeated command refers to, after the promoted cluster has become the `current` one.
fn predecessor(options: &Options, current: &Archive) -> anyhow::Result<Option<Archive>> {
    let url = &options.url;
    if url.cluster.is_some() || !current.standbys()?.is_empty() || current.is_fenced()? {
        return Ok(None);
    }
    let store = url.connect("the URL")?;
    let succession = Succession::read(&store)?;
    let Some(previous) = succession.previous() else { return Ok(None) };
    // Long after a promotion, another one lacks its standby, and must not report success. An abort must still say that
    // the former primary does not resume.
    let is_old = succession.former().get(&previous).is_none_or(|at| wall_ms().saturating_sub(at.0) > REPEAT_MS_MAX);
    if is_old && !options.abort {
        return Ok(None);
    }
    let archive = Archive::new(store, previous);
    let was_succeeded = archive.end()?.is_some_and(|end| end.successor() == current.cluster());
    Ok(was_succeeded.then_some(archive))
}

/// Without the bucket, this run cannot know what an earlier one has changed.
fn lookup_failed(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<ArchiveError>() {
        Some(cause @ ArchiveError::Bucket { .. }) => PromotionError::Unknown(cause.clone()).into(),
        _ => error.context("nothing was changed"),
    }
}

fn print_result(archive: &Archive, end: &End) {
    let loss = if end.is_lossless { "nothing is lost" } else { "any later write is lost" };
    print_line(&format!(
        "standby {:016x} takes over from {} at {}; {loss}\nnext: send the clients to the new cluster {}",
        end.standby,
        archive.directory(),
        WallTime(end.cut.wall_time_ms),
        end.successor()
    ));
}

impl PromotionIo for Terminal {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn wall_ms(&self) -> u64 {
        wall_ms()
    }

    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn random(&self) -> u64 {
        u64::from_le_bytes(random())
    }

    fn on_step(&self, step: PromotionStep) {
        let text = match step {
            PromotionStep::RollCall => "checking the primary and the standby",
            PromotionStep::Fence => "pausing the primary; if this command is interrupted, repeat it or use --abort",
            PromotionStep::CatchUp => "waiting for the standby to catch up",
            PromotionStep::Decide => "recording the decision",
            PromotionStep::Publish => "publishing the decision",
            PromotionStep::FirstWrite => "waiting for the new cluster's first write",
        };
        if self.shows_steps {
            eprintln!("step {} of {}: {text}", step as u8, PromotionStep::FirstWrite as u8);
        }
    }
}

const EXIT_UNFINISHED: u8 = 3;
/// For this long after a promotion, the same command counts as its repetition.
const REPEAT_MS_MAX: u64 = 15 * 60_000;
