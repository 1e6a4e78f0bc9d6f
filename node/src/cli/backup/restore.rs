//! `triune restore`: checks a backup, and fills a data directory from it. It needs no running member.
//!
//! The file is read twice: first for its checksum, so that no row of a damaged file is written, and then for its rows.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use indicatif::ProgressBar;
use triune_member::format::restore::Rewind;
use triune_member::system::founding::Share;

use crate::backup::{ReadSeek, Verified, restore};
use crate::cli::output::print_line;
use crate::progress::{self, Unit};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A file from `triune backup` or `etcdctl snapshot save`
    file: PathBuf,
    /// The empty data directory of one member of the new cluster
    #[arg(long, value_name = "DIR", required_unless_present = "check")]
    data_dir: Option<PathBuf>,
    /// Only verify the file's checksum and describe it
    #[arg(long, conflicts_with_all = ["data_dir", "exact"])]
    check: bool,
    /// Keep the revision, the history and the offsets as they are. Use it only if no client has seen a later write
    #[arg(long)]
    exact: bool,
    /// The member's name. With --initial-cluster, it gets only its own data groups and needs no room for the others
    #[arg(long, value_name = "NAME", requires_all = ["initial_cluster", "data_dir"])]
    name: Option<String>,
    /// The founding members, as for `triune start`. Their names are enough
    #[arg(long, value_name = "NAME=HOST:PORT,...", value_delimiter = ',', requires = "name")]
    initial_cluster: Vec<String>,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let founders = options.initial_cluster.iter().filter_map(|member| member.split('=').next()).map(str::trim);
    let share_of = |name: &String| Share::of(name, founders).with_context(|| format!("--initial-cluster lacks {name}"));
    let share = options.name.as_ref().map(share_of).transpose()?;

    let name = options.file.display();
    let file = File::open(&options.file).with_context(|| format!("cannot open {name}"))?;
    let checked = with_progress("checking", &file, |file| Ok(Verified::check(file)?));
    let backup = checked.with_context(|| format!("cannot use {name}"))?;
    let kind = backup.header.map_or("an etcd snapshot, without cache or queue".into(), |header| header.to_string());
    print_line(&format!("{name} is {kind}\nsha256 {}", backup.checksum));

    if let Some(dir) = &options.data_dir {
        let rewind = Rewind { is_exact: options.exact, is_promotion: false };
        let restored = with_progress("restoring", &file, |file| restore::run(file, backup, rewind, share, dir));
        let groups = if backup.groups() > 1 { format!(" with --groups {}", backup.groups()) } else { String::new() };
        let revision = restored.with_context(|| format!("cannot restore into {}", dir.display()))?;
        let jump = if options.exact { "" } else { "; revisions and offsets jump ahead at the first start" };
        print_line(&format!(
            "restored {} at revision {revision}{jump}\nnext: restore the same file for every member in --initial-cluster, then \
             start them all{groups}",
            dir.display()
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs one pass over the file, with a bar that follows its reads.
fn with_progress<T>(
    label: &'static str,
    file: &File,
    read: impl FnOnce(&mut dyn ReadSeek) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let total_bytes = file.metadata()?.len();
    read(&mut TrackedFile { file, total_bytes, bar: progress::bar(label, Unit::Bytes, Some(total_bytes)) })
}

/// Counts the bytes that are read. `ProgressBar::wrap_read` would also follow the seeks.
struct TrackedFile<'a> {
    file: &'a File,
    total_bytes: u64,
    bar: ProgressBar,
}

impl Read for TrackedFile<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read(buffer)?;
        self.bar.set_position(self.total_bytes.min(self.bar.position() + bytes as u64));
        Ok(bytes)
    }
}

impl Seek for TrackedFile<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}
