//! `triune backup`: downloads a backup into a file, a pipe or a bucket.
//!
//! A file or an object gets its name only when it is complete, verified and durable. A pipe gets the bytes as they
//! arrive. Its reader recognizes a failed backup by the checksum at the end.
//!
//! The main thread writes, which can block for long. The connection to the member runs on another.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Request, Streaming};
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use triune_member::recovery::backup::{BackupFile, Header, PartFile, Verifier};

use super::location::{Location, connect};
use crate::backup::bucket::Upload;
use crate::backup::serve::BACKUP_HEADER;
use crate::backup::{Error, Verified};
use crate::cli::client::{Target, rejected};
use crate::cli::output::print_line;
use crate::encryption::{self, Recipients};
use crate::progress::{self, Unit};
use crate::run::start::on_signals;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A file, - for stdout, or s3://BUCKET/KEY. An existing backup is replaced once the new one is complete
    destination: PathBuf,
    /// Encrypt the backup to this age public key. Can be repeated
    #[arg(long, value_name = "KEY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    #[arg(env = "TRIUNE_ARCHIVE_RECIPIENT", hide_env_values = true)]
    recipient: Vec<String>,
    /// Back up a member's local state if there is no quorum or the CORRUPT alarm is active. The backup may miss recent
    /// writes
    #[arg(long)]
    allow_stale: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let location = Location::of_output(&options.destination)?;
    // The error does not repeat the value, which may be a private key by mistake.
    let recipients = Recipients::parse(&options.recipient.join(","));
    let recipients = recipients.map_err(|expected| anyhow!("--recipient: expected {expected}"))?;
    // A script whose variable is blank must not get a backup without encryption.
    ensure!(recipients.is_empty() == options.recipient.is_empty(), "--recipient is blank");

    let backup = save(options, &location, &recipients).with_context(|| format!("cannot save to {location}"))?;
    let report = format!("{location} is {backup}");
    match location {
        Location::Stream(_) => eprintln!("{report}"),
        _ => print_line(&report),
    }
    Ok(ExitCode::SUCCESS)
}

fn save(options: &Options, location: &Location, recipients: &Recipients) -> anyhow::Result<Verified> {
    // A stream leaves nothing to clean up. With a handler, a signal could not end a write to a stalled pipe.
    let handles_signals = !matches!(location, Location::Stream(_));
    let mut session = Session::new(handles_signals)?;
    let mut output = Output::create(location, recipients)?;
    let (download, first) = session.wait(Download::start(options))?;

    let copy = |out: &mut dyn Write| session.copy(download, first, out);
    let backup =
        if recipients.is_empty() { copy(output.writer()) } else { recipients.encrypt_into(output.writer(), copy) }?;
    output.finish()?;
    Ok(backup)
}

/// Where the bytes go. Dropping it before [`Self::finish`] removes what can be removed.
enum Output<'a> {
    Stream(File),
    File(PartFile, &'a Path),
    Bucket(Upload),
}

impl<'a> Output<'a> {
    fn create(location: &'a Location, recipients: &Recipients) -> anyhow::Result<Self> {
        Ok(match location {
            Location::Stream(_) => {
                ensure!(!io::stdout().is_terminal(), "it is a terminal; redirect it, or name a file");
                // `Stdout` itself would look for line ends.
                Self::Stream(io::stdout().as_fd().try_clone_to_owned()?.into())
            }
            Location::Path(path) => {
                // An encrypted file may be anything, and must not silently become a plain one.
                let replaceable: &[&[u8]] =
                    if recipients.is_empty() { &[Header::MAGIC] } else { &[Header::MAGIC, encryption::MAGIC] };
                Self::File(PartFile::create(path, "a backup", replaceable)?, path)
            }
            Location::Bucket { directory, name } => {
                ensure!(!name.is_empty(), "add the backup's name to the URL");
                Self::Bucket(Upload::begin(connect(directory)?, name)?)
            }
        })
    }

    fn writer(&mut self) -> &mut dyn Write {
        match self {
            Self::Stream(file) | Self::File(PartFile { file, .. }, _) => file,
            Self::Bucket(upload) => upload,
        }
    }

    fn finish(self) -> io::Result<()> {
        match self {
            // The shell has redirected the stream. A network file system may report a failed write only now.
            Self::Stream(file) if file.metadata()?.is_file() => file.sync_all(),
            Self::Stream(_) => Ok(()),
            Self::File(part, path) => part.rename(path),
            Self::Bucket(upload) => upload.finish(),
        }
    }
}

/// Runs the calls to the member, until a signal ends them.
struct Session {
    runtime: Runtime,
    stop: watch::Receiver<bool>,
}

impl Session {
    fn new(handles_signals: bool) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let stop = if handles_signals { runtime.block_on(async { on_signals() })? } else { watch::channel(false).1 };
        Ok(Self { runtime, stop })
    }

    fn wait<T>(&mut self, call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                Ok(_) = self.stop.wait_for(|stop| *stop) => Err(anyhow!("interrupted")),
                result = call => result,
            }
        })
    }

    /// Writes the `first` chunk and all others to `out`, and verifies them.
    fn copy(&mut self, mut download: Download<'_>, first: Bytes, out: &mut dyn Write) -> anyhow::Result<Verified> {
        let endpoint = download.endpoint;
        let header = match Header::decode(&first) {
            Ok(header) => header,
            Err(Error::Unrecognized) => {
                bail!("{endpoint} did not send a Triune backup; for an etcd server, use `etcdctl snapshot save`")
            }
            Err(_) => bail!("{endpoint} uses a different backup format; use the same version of triune as the server"),
        };

        let mut verifier = Verifier::default();
        let bar = progress::bar("saving", Unit::Bytes, Some(header.file_bytes));
        let mut next = Some(first);
        while let Some(chunk) = next {
            out.write_all(&chunk)?;
            verifier.write_all(&chunk)?;
            bar.inc(chunk.len() as u64);
            next = self.wait(download.next())?;
        }
        Ok(Verified::Triune(BackupFile { header, checksum: verifier.finish()? }))
    }
}

/// The stream of one member's response to etcd's call `Maintenance.Snapshot`.
struct Download<'a> {
    endpoint: &'a str,
    responses: Streaming<SnapshotResponse>,
    silence_max: Duration,
}

impl<'a> Download<'a> {
    /// Requests a current backup, and falls back to a stale one if the options allow it. Returns its first chunk too.
    async fn start(options: &'a Options) -> anyhow::Result<(Self, Bytes)> {
        match Self::from_any(options, "linearizable").await {
            Err(error) if options.allow_stale => {
                eprintln!("warning: this backup may miss recent writes: {error}");
                Self::from_any(options, "allow-stale").await
            }
            result => result,
        }
    }

    /// Tries the endpoints in order, until one sends its first chunk, which has the header. Returns that chunk too.
    async fn from_any(options: &'a Options, consistency: &str) -> anyhow::Result<(Self, Bytes)> {
        let mut errors = Vec::new();
        for endpoint in options.target.endpoints() {
            match Self::begin(options, endpoint, consistency).await {
                Ok(begun) => return Ok(begun),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        bail!(errors.join("; "))
    }

    async fn begin(options: &Options, endpoint: &'a str, consistency: &str) -> anyhow::Result<(Self, Bytes)> {
        let mut request = Request::new(SnapshotRequest {});
        request.metadata_mut().insert(BACKUP_HEADER, consistency.parse()?);
        let mut client = MaintenanceClient::new(options.target.connect(endpoint).await?);
        let responses = client.snapshot(request).await.map_err(|status| rejected(endpoint, &status))?.into_inner();
        let silence_max = PREPARATION_MAX.max(options.target.timeout());
        let mut download = Self { endpoint, responses, silence_max };
        let first = download.next().await?.unwrap_or_default();
        Ok((download, first))
    }

    async fn next(&mut self) -> anyhow::Result<Option<Bytes>> {
        let Ok(response) = timeout(self.silence_max, self.responses.message()).await else {
            bail!("{} sent nothing for {:?}; increase --timeout to wait longer", self.endpoint, self.silence_max);
        };
        Ok(response.map_err(|status| rejected(self.endpoint, &status))?.map(|response| response.blob))
    }
}

/// The minimum time to wait for a chunk. The member reads its state file once before it sends the first byte.
const PREPARATION_MAX: Duration = Duration::from_secs(120);
