//! The layout of a member's data directory, and [`retire`], which sets its data aside.
//!
//! ```text
//! LOCK                  locked by the process that has the directory open; never moved; it holds spare space
//! CREATED-BY-DEV        only in directories of `triune dev`; never moved
//! identity              the member's name, disk ID and cluster
//! wal/                  the log of all groups
//! groups/<id>/state     a group's store
//! groups/<id>/state.new its successor, while a snapshot arrives
//! groups/shared         one store for all groups but group 0
//! groups/purged         when deleted data was last purged, as Unix time in ms in a little-endian u64
//! mq/<topic>-<n>.log    the queue's segment files of group 0; those of another group are in mq/<id>/
//! retired-<disk id>/    the data of a disk ID that may no longer vote, kept for an operator
//! retired-state-<n>/    a corrupt state file, if there was one, and its segment files, kept for an operator
//! ```

use crate::disk::parent;
use crate::{Disk, DiskError};

/// The file that a process locks while it uses the directory.
pub const LOCK: &str = "LOCK";
/// The marker file of a directory that `triune dev` created and may empty.
pub const DEV_MARKER: &str = "CREATED-BY-DEV";
/// How far a standby has replayed its archive. The file stays after a promotion.
pub const STANDBY: &str = "standby";
/// The marker file of a directory that a restore has written.
pub const RESTORED: &str = "restored";
/// The file that stores the [`Identity`](crate::Identity).
pub const IDENTITY: &str = "identity";
/// The identity file while it is written.
pub(crate) const IDENTITY_NEW: &str = "identity.new";
/// The directory of the write-ahead log.
pub const WAL: &str = "wal";
/// The directory of the state files.
pub const GROUPS: &str = "groups";
/// The directory of the queue's segment files.
pub const MQ: &str = "mq";

/// The name prefix of a directory with retired data.
pub const RETIRED: &str = "retired-";

/// The directory of group `id`.
pub fn group_dir(id: u32) -> String {
    format!("{GROUPS}/{id}")
}

/// The store file of group `id`.
pub fn group_state(id: u32) -> String {
    format!("{GROUPS}/{id}/state")
}

/// The store file that all groups except group 0 share.
pub const SHARED_STATE: &str = "groups/shared";

/// The file with the time of the last purge of deleted data.
pub const PURGED: &str = "groups/purged";

/// The store file that a snapshot of group `id` is written to.
pub fn group_successor(id: u32) -> String {
    format!("{GROUPS}/{id}/state.new")
}

/// Sets all data aside, so that the member can rejoin with a new disk id: everything but `LOCK`, [`DEV_MARKER`], [`STANDBY`] and
/// what was retired before goes into `retired-<disk id>/`. `identity` moves first, so an interruption never leaves an
/// identity without its log. Close all files before the call, and call again after an interruption.
///
/// # Errors
/// If the disk fails. Calling again is safe.
pub fn retire(disk: &dyn Disk, disk_id: u64) -> Result<String, DiskError> {
    let target = format!("{RETIRED}{disk_id:016x}");
    disk.create_dir_all(&target)?;
    disk.sync_dir("")?;

    let mut names = disk.list("")?;
    names.retain(|name| ![LOCK, DEV_MARKER, STANDBY].contains(&name.as_str()) && !name.starts_with(RETIRED));
    names.sort_by_key(|name| name != IDENTITY);
    for name in &names {
        disk.rename(name, &format!("{target}/{name}"))?;
        disk.sync_dir(&target)?;
        disk.sync_dir("")?;
    }
    Ok(target)
}

/// Moves the state file that holds `group`, and the segment files that it lists, into a new directory, and returns its
/// name. The identity, the log and the other state file stay. Close all files before the call.
///
/// # Errors
/// If the disk fails. The state file moves last, so the next start finds it corrupt again.
pub fn retire_state(disk: &dyn Disk, group: u32) -> Result<String, DiskError> {
    let target = next_retired_state(disk)?;
    let mut segments = match disk.list(MQ) {
        Err(DiskError::NotFound { .. }) => Vec::new(),
        names => names?,
    };
    // A name that is a number is the directory of a group in the shared file.
    segments.retain(|name| name.parse::<u32>().is_ok() == (group != 0));
    let state = if group == 0 { group_state(0) } else { SHARED_STATE.to_owned() };
    let segments: Vec<_> = segments.iter().map(|name| format!("{MQ}/{name}")).collect();
    move_durably(disk, &segments, &target)?;
    move_durably(disk, &[state], &target)?;
    Ok(target)
}

/// Moves the segment files of `groups` into a new directory, and returns its name, or `None` if they have no files.
///
/// # Errors
/// If the disk fails. Calling again is safe.
pub fn retire_segments(disk: &dyn Disk, groups: &[u32]) -> Result<Option<String>, DiskError> {
    let mut paths = Vec::new();
    for name in disk.list(MQ)? {
        let path = format!("{MQ}/{name}");
        let is_retired = match name.parse::<u32>() {
            Ok(group) => groups.contains(&group) && !disk.list(&path)?.is_empty(),
            Err(_) => groups.contains(&0),
        };
        if is_retired {
            paths.push(path);
        }
    }
    if paths.is_empty() {
        return Ok(None);
    }
    let target = next_retired_state(disk)?;
    move_durably(disk, &paths, &target)?;
    Ok(Some(target))
}

/// Counts the directories that [`retire_state`] and [`retire_segments`] have made, and that still exist.
///
/// # Errors
/// If the disk fails.
pub fn count_retired_states(disk: &dyn Disk) -> Result<usize, DiskError> {
    let prefix = format!("{RETIRED}state-");
    Ok(disk.list("")?.iter().filter(|name| name.starts_with(&prefix)).count())
}

fn next_retired_state(disk: &dyn Disk) -> Result<String, DiskError> {
    let prefix = format!("{RETIRED}state-");
    let last = disk.list("")?.iter().filter_map(|name| name.strip_prefix(&prefix)?.parse::<u32>().ok()).max();
    Ok(format!("{prefix}{}", u64::from(last.unwrap_or(0)) + 1))
}

/// Moves entries of one directory to the same paths under `target`. A power loss leaves each with at least one name.
fn move_durably(disk: &dyn Disk, paths: &[String], target: &str) -> Result<(), DiskError> {
    let Some(first) = paths.first() else { return Ok(()) };
    let from = parent(first);
    let to = format!("{target}/{from}");
    disk.create_dir_all(&to)?;
    let mut ancestor = to.as_str();
    while !ancestor.is_empty() {
        ancestor = parent(ancestor);
        disk.sync_dir(ancestor)?;
    }

    for path in paths {
        disk.rename(path, &format!("{target}/{path}"))?;
    }
    disk.sync_dir(&to)?;
    disk.sync_dir(from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Identity, MemDisk, OpenMode};

    fn populated() -> MemDisk {
        let disk = MemDisk::new();
        Identity::blank("m1", 0xAB).save(&disk).unwrap();
        disk.open(LOCK, OpenMode::Create).unwrap();
        for dir in [WAL.to_owned(), group_dir(0)] {
            disk.create_dir_all(&dir).unwrap();
            disk.open(&format!("{dir}/file"), OpenMode::Create).unwrap().sync().unwrap();
            disk.sync_dir(&dir).unwrap();
        }
        disk.sync_dir("").unwrap();
        disk
    }

    #[test]
    fn retired_data_is_set_aside_whole_and_the_lock_stays() {
        let disk = populated();
        assert_eq!(retire(&disk, 0xAB).unwrap(), "retired-00000000000000ab");
        assert_eq!(disk.list("").unwrap(), [LOCK, "retired-00000000000000ab"]);
        assert_eq!(disk.list("retired-00000000000000ab").unwrap(), ["groups", "identity", "wal"]);
        assert_eq!(disk.list("retired-00000000000000ab/groups/0").unwrap(), ["file"]);
        assert_eq!(Identity::load(&disk).unwrap(), None);
    }

    #[test]
    fn only_the_segments_of_the_given_groups_are_retired() {
        let disk = populated();
        for dir in [MQ, "mq/1", "mq/2"] {
            disk.create_dir_all(dir).unwrap();
            disk.open(&format!("{dir}/a.log"), OpenMode::Create).unwrap();
        }
        disk.create_dir_all("mq/3").unwrap();

        assert_eq!(retire_segments(&disk, &[3]).unwrap(), None);
        assert_eq!(retire_segments(&disk, &[1]).unwrap().unwrap(), "retired-state-1");
        assert_eq!(disk.list("retired-state-1/mq/1").unwrap(), ["a.log"]);
        assert_eq!(retire_segments(&disk, &[0]).unwrap().unwrap(), "retired-state-2");
        assert_eq!(disk.list("retired-state-2/mq").unwrap(), ["a.log"]);
        assert_eq!(disk.list("mq/2").unwrap(), ["a.log"]);
    }

    #[test]
    fn a_power_loss_while_a_state_is_retired_loses_no_file() {
        let state = "groups/0/state";
        let segment = "mq/1-1.log";
        for stop in 0..20 {
            let disk = populated();
            disk.create_dir_all(MQ).unwrap();
            for path in [state, segment] {
                disk.open(path, OpenMode::Create).unwrap().sync().unwrap();
            }
            for dir in ["", MQ, GROUPS, "groups/0"] {
                disk.sync_dir(dir).unwrap();
            }
            disk.cut_power_after(stop);
            let done = retire_state(&disk, 0).is_ok();
            let disk = disk.power_loss(&mut |_| crate::Fate::Lost);

            let exists = |path: &str| disk.open(path, OpenMode::Read).is_ok();
            let is_retired = |path: &str| exists(&format!("retired-state-1/{path}"));
            for path in [state, segment] {
                assert!(is_retired(path) || (!done && exists(path)), "stop {stop}: {path}");
            }
            assert!(exists(state) || is_retired(segment), "stop {stop}: the next start would delete the segment");
        }
    }

    #[test]
    fn interrupted_retirement_never_leaves_an_identity_without_its_log() {
        for stop in 0..20 {
            let disk = populated();
            disk.cut_power_after(stop);
            let done = retire(&disk, 0xAB).is_ok();
            let disk = disk.power_loss(&mut |_| crate::Fate::Lost);
            if Identity::load(&disk).unwrap().is_some() {
                assert!(!done && disk.list(WAL).unwrap() == ["file"], "stop {stop}");
            }
            retire(&disk, 0xAB).unwrap();
            assert!(disk.list(WAL).unwrap().is_empty() && disk.list(GROUPS).unwrap().is_empty(), "stop {stop}");
        }
    }
}
