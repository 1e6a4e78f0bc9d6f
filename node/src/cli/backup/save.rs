//! `triune backup`: downloads a backup. The file gets its name only when it is complete, verified and synced.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use clap::Args;
use tokio::time::timeout;
use tonic::{Request, Streaming};
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};

use crate::backup::native::{Header, MAGIC};
use crate::backup::serve::BACKUP_HEADER;
use crate::backup::{Error, Verifier};
use crate::cli::client::{Target, refused};
use crate::cli::output::print_line;
use crate::cli::part_file::PartFile;
use crate::progress::{self, Unit};
use crate::run::start::on_signals;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The file to write. An older backup is replaced when the new backup is complete
    file: PathBuf,
    /// Without a quorum or under the CORRUPT alarm, save what a member has; it may lack recent writes
    #[arg(long)]
    allow_stale: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) async fn run(options: Options) -> anyhow::Result<ExitCode> {
    let mut stop = on_signals()?;
    // A signal drops the download, and with it the temporary file.
    let result = tokio::select! {
        result = save(&options) => result,
        _ = stop.wait_for(|stop| *stop) => Err(anyhow::anyhow!("interrupted")),
    };
    result.map(|()| ExitCode::SUCCESS).with_context(|| format!("cannot save {}", options.file.display()))
}

async fn save(options: &Options) -> anyhow::Result<()> {
    let mut part = PartFile::create(&options.file, "a backup", &[MAGIC])?;
    let (mut download, first) = match Download::from_any(options, "linearizable").await {
        Err(error) if options.allow_stale => {
            eprintln!("warning: this backup may lack recent writes: {error}");
            Download::from_any(options, "allow-stale").await?
        }
        result => result?,
    };
    let header = match Header::decode(&first) {
        Ok(header) => header,
        Err(Error::Unrecognized) => {
            bail!("{} did not send a Triune backup; for an etcd server, use `etcdctl snapshot save`", download.endpoint)
        }
        Err(_) => bail!("{} sends another format of backup; use the binary that it runs", download.endpoint),
    };

    let mut verifier = Verifier::default();
    let bar = progress::bar("saving", Unit::Bytes, Some(header.file_bytes));
    let mut next = Some(first);
    while let Some(chunk) = next {
        part.file.write_all(&chunk)?;
        verifier.write_all(&chunk)?;
        bar.inc(chunk.len() as u64);
        next = download.next().await?;
    }

    let checksum = verifier.finish()?;
    part.rename(&options.file)?;
    drop(bar);
    print_line(&format!("{} is {header}\nsha256 {checksum}", options.file.display()));
    Ok(())
}

/// The stream of one member's answer to etcd's call `Maintenance.Snapshot`.
struct Download<'a> {
    endpoint: &'a str,
    responses: Streaming<SnapshotResponse>,
    silence_max: Duration,
}

impl<'a> Download<'a> {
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
        let responses = client.snapshot(request).await.map_err(|status| refused(endpoint, &status))?.into_inner();
        let silence_max = PREPARATION_MAX.max(Duration::from_secs(options.target.timeout()));
        let mut download = Self { endpoint, responses, silence_max };
        let first = download.next().await?.unwrap_or_default();
        Ok((download, first))
    }

    async fn next(&mut self) -> anyhow::Result<Option<Bytes>> {
        let Ok(response) = timeout(self.silence_max, self.responses.message()).await else {
            bail!("{} sent nothing for {:?}; a larger --timeout waits longer", self.endpoint, self.silence_max);
        };
        Ok(response.map_err(|status| refused(self.endpoint, &status))?.map(|response| response.blob))
    }
}

/// The least time to wait for a chunk. The member reads its state file once before it sends the first byte.
const PREPARATION_MAX: Duration = Duration::from_secs(120);
