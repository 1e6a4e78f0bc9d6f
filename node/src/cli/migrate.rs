//! `triune import redis` and `triune export redis`: their options, signals and progress. [`triune_cache::migrate`] does
//! the work, through a Redis port.
//!
//! An import loads an RDB file, or replicates from a running server. A signal then makes it switch over: it applies the
//! last changes, and restores the keys' TTLs. Until then it keeps them from expiring, because the source may still
//! change those TTLs.

use std::fs::File;
use std::io::{BufReader, BufWriter};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand, ValueEnum};
use indicatif::ProgressBar;
use tokio::signal::unix::{Signal, SignalKind, signal};
use triune_cache::migrate::{self, Error, Event, Existing, Import, Product, Server, Summary};
use triune_listener::blocking::Endpoint;
use triune_listener::tls::{ClientIdentity, read_client_config};
use triune_member::recovery::backup::PartFile;

use super::credentials::Credentials;
use super::output::print_line;
use super::ports::Endpoints;
use crate::config::Listener;
use crate::progress::{self, Unit};
use crate::run::start::EXIT_INTERRUPTED;

#[derive(Debug, Subcommand)]
pub(super) enum ImportAction {
    /// Load an RDB file of Redis or Valkey, or replicate from a running server until you switch over
    Redis(ImportOptions),
}

#[derive(Debug, Subcommand)]
pub(super) enum ExportAction {
    /// Write the cache's keys and functions to an RDB file. Stop all writers first
    Redis(ExportOptions),
}

#[derive(Debug, Args)]
pub(super) struct ImportOptions {
    /// The RDB file to load
    #[arg(required_unless_present_any = ["follow", "restore_ttls"], conflicts_with = "follow")]
    file: Option<PathBuf>,
    /// Replicate from this server. To switch over, stop its clients and then press Ctrl-C or send SIGTERM
    #[arg(long, value_name = "HOST:PORT")]
    follow: Option<String>,
    /// Import only this source database, into the given Triune database. Can be repeated [default: all, keeping their
    /// numbers]
    #[arg(long, value_name = "FROM=TO", value_parser = parse_databases)]
    database: Vec<(u64, u8)>,
    /// Flush each target database before importing into it
    #[arg(long)]
    replace: bool,
    /// Import into non-empty databases, overwriting existing keys
    #[arg(long, conflicts_with = "replace")]
    merge: bool,
    /// Import nothing, and give the keys their real TTLs. Use it after --follow has ended without switching over
    #[arg(long, conflicts_with_all = ["file", "follow", "database", "replace", "merge"])]
    restore_ttls: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    source: SourceLogin,
}

#[derive(Debug, Args)]
pub(super) struct ExportOptions {
    /// Output file. An existing RDB file is replaced once the new one is complete
    file: PathBuf,
    /// Server that will load the file. Only matters for hash field expiration
    #[arg(long = "for", value_name = "SERVER", default_value = "redis", ignore_case = true)]
    reader: Reader,
    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Reader {
    Redis,
    Valkey,
}

#[derive(Debug, Args)]
struct Target {
    #[command(flatten)]
    endpoints: Endpoints,
    /// Redis address of any Triune member [default: discovered through --endpoints, or 127.0.0.1:6379]
    #[arg(long, value_name = "HOST:PORT")]
    redis_addr: Option<String>,
    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Args)]
#[command(next_help_heading = "TLS and authentication for the --follow server")]
struct SourceLogin {
    /// User with the ACL permissions +psync +replconf +ping +info
    #[arg(long, value_name = "NAME", default_value = "default")]
    source_user: String,
    /// Password of --source-user. Prefer the environment variable: other local users can see command lines
    #[arg(long, value_name = "PASSWORD", env = "REDISCLI_AUTH", hide_env_values = true)]
    source_password: Option<String>,
    /// Use TLS, and verify the server against the CA certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Client certificate, in PEM format
    #[arg(long, value_name = "FILE", requires_all = ["source_cacert", "source_key"])]
    source_cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
}

/// Shows the state on stderr: as a bar on a terminal, and in a log when it changes or periodically.
#[derive(Default)]
struct Status {
    bar: Option<ProgressBar>,
    /// The state that was shown last, and when.
    shown: Option<(&'static str, Instant)>,
    /// Whether the import has begun to copy keys.
    has_copied: bool,
    /// Whether the import has restored the keys' TTLs.
    has_switched: bool,
}

pub(super) async fn import(ImportAction::Redis(options): ImportAction) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let mut status = Status::default();
    let ImportOptions { file, follow, database, replace, merge, restore_ttls, target, source } = options;
    let existing = match (replace, merge) {
        (true, _) => Existing::Replace,
        (_, true) => Existing::Merge,
        _ => Existing::Reject,
    };
    // Finding the port starts a runtime of its own, which this thread cannot.
    let triune = tokio::task::spawn_blocking(|| target.server()).await??;
    let import = Import { triune, databases: database.iter().copied().collect(), existing };
    ensure!(import.databases.len() == database.len(), "--database names a source database twice");
    if restore_ttls {
        import.restore_deadlines()?;
        print_line("the imported keys have their real TTLs");
        return Ok(ExitCode::SUCCESS);
    }

    let changes = if follow.is_some() { " and the later changes" } else { "" };
    let (result, mut status) = if let Some(addr) = follow {
        let source = source.server(addr)?;
        let switch = Arc::new(AtomicBool::new(false));
        let interrupt = signal(SignalKind::interrupt())?;
        let terminate = signal(SignalKind::terminate())?;
        tokio::spawn(handle_signals(interrupt, terminate, Arc::clone(&switch)));
        // The import blocks, and this thread must stay free for the signals.
        let follow = move || {
            let result = import.follow(&source, &switch, &mut |event| status.show(&event));
            (result, status)
        };
        tokio::task::spawn_blocking(follow).await?
    } else {
        let path = file.unwrap_or_default();
        let file = open_snapshot(&path).with_context(|| format!("cannot import {}", path.display()))?;
        let result = import.load(BufReader::with_capacity(BUFFER_BYTES, file), &mut |event| status.show(&event));
        (result, status)
    };

    status.bar = None;
    let Summary { keys, skipped } =
        result.map_err(|error| anyhow::anyhow!("{error}{}", status.advice(&error, existing)))?;
    print_line(&format!("imported {keys} keys{changes} in {:.1} s", began.elapsed().as_secs_f64()));
    ensure!(skipped == 0, "{skipped} keys are missing or incomplete; they are listed above");
    Ok(ExitCode::SUCCESS)
}

fn open_snapshot(path: &Path) -> anyhow::Result<File> {
    ensure!(!path.to_string_lossy().contains("://"), "it is not a file; name a server with --follow HOST:PORT");
    let file = File::open(path)?;
    let kind = file.metadata()?.file_type();
    ensure!(!kind.is_dir(), "it is a directory; name the server's dump.rdb, or replicate from it with --follow");
    ensure!(kind.is_file(), "an import reads it twice, so it must be a regular file");
    // A replica can reuse a snapshot as the base of its append-only file. Only the name shows that.
    ensure!(!path.to_string_lossy().ends_with(".base.rdb"), "it is {}", migrate::APPEND_ONLY);
    Ok(file)
}

/// The first signal switches over. A later Ctrl-C aborts.
async fn handle_signals(mut interrupt: Signal, mut terminate: Signal, switch: Arc<AtomicBool>) {
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    switch.store(true, Ordering::Relaxed);
    let switched = Instant::now();
    // A key can bounce, and `timeout` sends its signal twice.
    while interrupt.recv().await.is_some() && switched.elapsed() < Duration::from_secs(1) {}
    eprintln!(
        "\ntriune: interrupted. The import is incomplete, and its keys do not expire. Run it again, or use --restore-ttls."
    );
    std::process::exit(EXIT_INTERRUPTED);
}

pub(super) fn export(ExportAction::Redis(options): ExportAction) -> anyhow::Result<ExitCode> {
    let ExportOptions { file, reader, target } = options;
    ensure!(file != Path::new("-"), "an export cannot go to stdout, because its header is written last; name a file");
    let product = if matches!(reader, Reader::Valkey) { Product::Valkey } else { Product::Redis };
    let triune = target.server()?;
    let part = PartFile::create(&file, "an RDB file", &[b"REDIS00", b"VALKEY0"]);
    let mut part = part.with_context(|| format!("cannot write {}", file.display()))?;

    let mut status = Status::default();
    let output = BufWriter::with_capacity(BUFFER_BYTES, &mut part.file);
    let keys = migrate::export(&triune, product, output, &mut |event| status.show(&event));
    status.bar = None;
    let keys = keys.with_context(|| format!("cannot export to {}", file.display()))?;
    part.rename(&file)?;
    print_line(&format!("exported {keys} keys to {}", file.display()));
    Ok(ExitCode::SUCCESS)
}

impl Target {
    fn server(self) -> anyhow::Result<Server> {
        let login = self.credentials.login()?;
        let addr = match self.redis_addr {
            Some(addr) => addr,
            None => self.endpoints.find(Listener::Redis, &self.credentials)?.unwrap_or_else(|| "127.0.0.1:6379".into()),
        };
        Ok(Server { endpoint: Endpoint { addr, tls: self.credentials.tls()?.map(Arc::new) }, login })
    }
}

impl SourceLogin {
    fn server(self, addr: String) -> anyhow::Result<Server> {
        ensure!(!addr.contains(['/', '@']), "--follow takes HOST:PORT, not a URL; see --source-user and REDISCLI_AUTH");
        let identity =
            self.source_cert.as_deref().zip(self.source_key.as_deref()).map(|(cert, key)| ClientIdentity { cert, key });
        let tls = self.source_cacert.as_deref().map(|ca| read_client_config(ca, identity)).transpose()?.map(Arc::new);
        let login = self.source_password.map(|password| (self.source_user, password));
        Ok(Server { endpoint: Endpoint { addr, tls }, login })
    }
}

/// Omits the password.
impl std::fmt::Debug for SourceLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SourceLogin").finish_non_exhaustive()
    }
}

impl Status {
    fn show(&mut self, event: &Event<'_>) {
        let mib = |bytes: &u64| *bytes as f64 / f64::from(1 << 20);
        let (state, detail) = match event {
            Event::Copying { keys, bytes, total_bytes } => {
                self.has_copied = true;
                let total = total_bytes.map(|total| format!(" of {:.1}", mib(&total))).unwrap_or_default();
                ("copying", format!("{keys} keys, {:.1}{total} MiB", mib(bytes)))
            }
            Event::Following { lag_bytes } => {
                ("following", format!("lag {lag_bytes} bytes; to switch over, stop the clients and press Ctrl-C"))
            }
            Event::Disconnected(error) => ("reconnecting", error.to_string()),
            Event::Switching => ("switching", "restoring TTLs; do not start the clients yet".into()),
            Event::Switched => {
                self.has_switched = true;
                return;
            }
            Event::Skipped { database, key, reason } => {
                let key = key.escape_ascii();
                return progress::above(|| eprintln!("skipped \"{key}\" in database {database}: {reason}"));
            }
        };

        // How long ago this same state was shown, or `None` if the state is new.
        let since = self.shown.filter(|(shown, _)| *shown == state).map(|(_, at)| at.elapsed());
        if progress::is_visible() {
            if since.is_none() {
                self.bar = None;
            }
            self.draw(state, detail, event);
        } else if since.is_none_or(|since| since >= LOG_INTERVAL) {
            eprintln!("{state}: {detail}");
        } else {
            return;
        }
        self.shown = Some((state, Instant::now()));
    }

    fn draw(&mut self, state: &'static str, detail: String, event: &Event<'_>) {
        let (unit, done, total, message) = match *event {
            Event::Copying { keys, bytes, total_bytes } => (Unit::Bytes, bytes, total_bytes, format!("{keys} keys")),
            _ => (Unit::None, 0, None, detail),
        };
        let bar = self.bar.get_or_insert_with(|| progress::bar(state, unit, total));
        bar.set_position(done);
        bar.set_message(message);
    }

    /// Describes in which state an error has left Triune.
    fn advice(&self, error: &Error, existing: Existing) -> &'static str {
        // After an eviction, keys are missing although the import has switched over.
        let has_whole_state = self.has_switched && !matches!(error, Error::Evicted);
        match (error, has_whole_state, self.has_copied) {
            (Error::NotEmpty(_), _, true) => {
                "\nThe import is incomplete. Flush the databases that it wrote to, and run it again."
            }
            (Error::Connection { .. } | Error::Rejected { .. }, _, false) => {
                "\nFor TLS and authentication, use --source-cacert and REDISCLI_AUTH (source) or --cacert and --user (Triune)."
            }
            (_, _, true) if existing == Existing::Merge => {
                "\nThe import is incomplete, and its keys may not expire. Run it again. Keys that the source has deleted \
                 meanwhile will stay."
            }
            (Error::LateWrites(_), ..) | (_, true, _) => {
                "\nTriune has an earlier state of the source, and its keys expire as usual. To get the rest, rerun the \
                 import with --replace."
            }
            (_, _, true) => "\nThe import is incomplete, so do not use its keys. Run it again with --replace.",
            _ => "",
        }
    }
}

fn parse_databases(text: &str) -> Result<(u64, u8), &'static str> {
    let numbers =
        text.split_once('=').and_then(|(from, to)| Some((from.trim().parse().ok()?, to.trim().parse().ok()?)));
    numbers.ok_or("expected two database numbers, such as 0=1")
}

const BUFFER_BYTES: usize = 1 << 20;
const LOG_INTERVAL: Duration = Duration::from_secs(10);
