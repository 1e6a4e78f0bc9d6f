//! Compares a member's data directory with what the member reports. `tests/support/cluster.py` does the same.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Checks the directory `data` against the member's page `/metrics`, and describes the first difference.
///
/// The member's measurement must agree with `du`. That alone would not show a leak, because the member measures leaked
/// files too. So the queue's files must also be no larger than the records that the queue knows of.
pub fn compare(data: &Path, metrics: &str) -> Result<(), String> {
    // A member that has not found its cluster yet measures nothing.
    let Some(reported) = total(metrics, "triune_disk_used_bytes") else { return Ok(()) };
    let measured = du(data);
    if exceeds(measured, reported) || exceeds(reported, measured) {
        return Err(format!("du finds {measured} bytes, but the member reports {reported}"));
    }

    let mut in_files = 0_u64;
    for (path, file) in files(&data.join("mq")).iter().filter_map(|path| Some((path, fs::metadata(path).ok()?))) {
        if file.nlink() > 1 {
            return Err(format!("{} has several hard links, so a plain copy would duplicate it", path.display()));
        }
        in_files += file.len();
    }
    // Only a member with the Kafka port reports the size of its topics.
    let Some(stored) = total(metrics, "triune_mq_stored_bytes") else { return Ok(()) };
    let dead = total(metrics, "triune_disk_dead_record_bytes").ok_or("the member reports no dead records")?;
    // Each partition may begin in the middle of a chunk, whose earlier records count as neither stored nor dead.
    let uncounted = total(metrics, "triune_mq_partitions").unwrap_or(0) * CHUNK_BYTES;
    if exceeds(in_files.saturating_sub(uncounted), stored + dead) {
        return Err(format!("mq/ has {in_files} bytes, but the member reports {stored} stored and {dead} dead"));
    }
    Ok(())
}

/// Returns the space that a directory takes, according to `du`.
pub fn du(dir: &Path) -> u64 {
    // `du` fails if a file is removed while it runs, but still prints the total. The dot follows a symbolic link.
    let output = Command::new("du").arg("-sk").arg(dir.join(".")).output().expect("du runs");
    let kib = String::from_utf8_lossy(&output.stdout).split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

/// Lists the files in a directory and below it.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Adds up all series of a metric, or returns one if `name` has labels. `None` if there is none.
pub fn total(metrics: &str, name: &str) -> Option<u64> {
    let series =
        metrics.lines().filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])));
    series.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).reduce(u64::saturating_add)
}

/// Whether `bytes` is more than 1.2 times `other`, and by more than a chunk of records.
const fn exceeds(bytes: u64, other: u64) -> bool {
    bytes > other + other / 5 + CHUNK_BYTES
}

/// The unit in which the queue deletes records.
const CHUNK_BYTES: u64 = 128 << 10;
