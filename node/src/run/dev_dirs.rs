//! The data directories of `triune dev`, and the marker that separates them from those of `triune start`.
//!
//! The marker is the file [`DEV_MARKER`] in each member's directory. It lists the members and their peer addresses.
//!
//! 1. `dev` marks only an empty directory, and uses or empties only a marked one.
//! 2. `start` rejects a marked directory, so its data is never within reach of `dev --fresh`.
//! 3. Nothing is deleted until every directory has been checked and locked.

use std::fs::{self, DirEntry, File};
use std::io::{self, Write as _};
use std::path::Path;

use anyhow::{Context as _, ensure};
use tokio::sync::watch;
use triune_member::host::{End, lock, lock_any_format};
use triune_storage::layout::{DEV_MARKER, GROUPS, IDENTITY, LOCK};

use super::dev_marker::is_marked;
use crate::config::{Dev, Origin, Resolved, Setting};

/// Creates and marks the members' directories, and the default bucket and archive. With `--fresh`, empties them first.
pub(super) async fn prepare(dev: &Dev, stop: &watch::Receiver<bool>) -> Result<(), End> {
    // Only a member's own data directory has this directory. The root of `dev` has one directory for each member.
    if Path::new(&dev.root).join(GROUPS).is_dir() {
        return Err(End::rejected(format!("{} holds the data of one member; run it with `triune start`", dev.root)));
    }
    let mut dirs: Vec<_> = dev.members.iter().map(|member| member.node.data_dir.clone()).collect();
    if dev.fresh
        && let Some(first) = dev.members.first()
    {
        // An earlier run may have had more members. Their data would belong to another cluster next time.
        let unused = (1..=Dev::MEMBERS_MAX).skip(dirs.len());
        dirs.extend(unused.map(|n| first.node.data_dir.with_file_name(format!("m{n}"))).filter(|dir| is_marked(dir)));
    }
    let members = marker_text(dev);
    // A bucket or an archive that the operator has chosen is left alone.
    let is_default = |key| {
        let mut settings = dev.members.iter().flat_map(Resolved::settings);
        settings.any(|it: &Setting| it.key == key && it.origin == Origin::Default)
    };
    let directories = Dev::DIRS.into_iter().filter(|(key, _)| is_default(*key));
    let directories = Vec::from_iter(directories.map(|(_, name)| Dev::dir_under(&dev.root, name)));
    let check_all = || {
        for dir in dirs.iter().chain(&directories) {
            check(dir, dev).map_err(End::rejected)?;
        }
        Ok::<_, End>(())
    };

    // Check twice: locking creates a file, and another process can write until the lock is held.
    check_all()?;
    let mut locks = Vec::new();
    for dir in &dirs {
        let locked = if dev.fresh { lock_any_format(dir, stop).await } else { lock(dir, stop).await };
        locks.push(locked?);
    }
    check_all()?;
    for dir in
        locks.iter().map(triune_storage::FileDisk::root).chain(directories.iter().map(|directory| directory.as_path()))
    {
        let claimed = fs::create_dir_all(dir).and_then(|()| claim(dir, &members, dev.fresh));
        claimed.with_context(|| format!("cannot prepare data directory {}", dir.display())).map_err(End::rejected)?;
    }
    Ok(())
}

/// Whether `dev` can run in its directories without deleting anything.
pub(crate) fn are_usable(dev: &Dev) -> bool {
    dev.members.iter().all(|member| check(&member.node.data_dir, dev).is_ok())
}

/// Returns the contents of the marker: each member's name and peer address.
fn marker_text(dev: &Dev) -> String {
    let members = dev.members.iter().map(|member| format!("{} {}", member.node.name, member.peer_port().advertise));
    members.collect::<Vec<_>>().join(", ")
}

/// Fails unless `dev` may use `dir`. It changes nothing.
fn check(dir: &Path, dev: &Dev) -> anyhow::Result<()> {
    let path = dir.display();
    let unreadable = || format!("cannot read data directory {path}");
    if !is_marked(dir) {
        ensure!(
            contents(dir).with_context(unreadable)?.is_empty(),
            "{path} was not created by `triune dev` and is not empty; nothing was deleted. Choose another --data-dir"
        );
    } else if !dev.fresh && dir.join(IDENTITY).exists() {
        // The identity file shows that a member has run here. Its data is tied to the members of that run.
        let before = fs::read_to_string(dir.join(DEV_MARKER)).with_context(unreadable)?;
        ensure!(
            before == marker_text(dev),
            "{path} belongs to a cluster with different members ({before}); use the same --members and --port-offset as \
             before, choose another --data-dir, or delete the data with --fresh"
        );
    }
    Ok(())
}

/// Empties `dir` if `fresh`, and marks it unless it has a member's data.
fn claim(dir: &Path, members: &str, fresh: bool) -> io::Result<()> {
    if fresh {
        for entry in contents(dir)? {
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
    }
    if !dir.join(IDENTITY).exists() {
        let mut marker = File::create(dir.join(DEV_MARKER))?;
        marker.write_all(members.as_bytes())?;
        marker.sync_all()?;
    }
    File::open(dir)?.sync_all()
}

/// Lists everything in `dir` except the lock and the marker. A missing directory is empty.
fn contents(dir: &Path) -> io::Result<Vec<DirEntry>> {
    if !dir.try_exists()? {
        return Ok(Vec::new());
    }
    let mut entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| entry.file_name() != LOCK && entry.file_name() != DEV_MARKER);
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use triune_storage::{FileDisk, layout};

    use super::*;
    use crate::config::{Layers, keys};

    /// The `--data-dir` of a test; deleted on drop.
    struct Root(PathBuf);

    impl Root {
        fn new(name: &str) -> Self {
            Self(std::env::temp_dir().join(format!("triune-dev-dirs-{}-{name}", std::process::id())))
        }

        async fn fresh(&self, members: u16) -> Result<(), String> {
            let flags = [(keys::find("node.data_dir").unwrap(), self.0.display().to_string())];
            let dev = Dev::resolve(&Layers::read(None, std::iter::empty(), flags).unwrap(), members, false).unwrap();
            prepare(&Dev { fresh: true, ..dev }, &watch::channel(false).1).await.map_err(|end| end.to_string())
        }

        /// Leaves a lock file and an identity, as a stopped member does. Returns the identity's path.
        fn populate(&self, member: &str) -> PathBuf {
            let identity = FileDisk::open(self.0.join(member)).unwrap().root().join(IDENTITY);
            fs::write(&identity, member).unwrap();
            identity
        }
    }

    impl Drop for Root {
        fn drop(&mut self) {
            let _absent = fs::remove_dir_all(&self.0);
        }
    }

    #[tokio::test]
    async fn fresh_empties_marked_directories_only() {
        let root = Root::new("marked");
        root.fresh(3).await.unwrap();
        let files = ["m0", "m1", "m3", "m4"].map(|member| root.populate(member));
        root.fresh(1).await.unwrap();
        assert_eq!(files.map(|file| file.exists()), [true, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn fresh_deletes_nothing_if_one_directory_is_foreign_or_in_use() {
        let root = Root::new("foreign");
        root.fresh(2).await.unwrap();
        let files = ["m1", "m2", "m3"].map(|member| root.populate(member));
        assert!(root.fresh(3).await.unwrap_err().contains("m3 was not created by `triune dev`"));
        let _held = FileDisk::open(root.0.join("m2")).unwrap();
        assert!(root.fresh(2).await.unwrap_err().contains("in use"));
        assert!(files.iter().all(|file| file.exists()));
    }

    #[tokio::test]
    async fn the_mark_stays_when_corrupt_data_is_set_aside() {
        let root = Root::new("retired");
        root.fresh(1).await.unwrap();
        let dir = root.0.join("m1");
        layout::retire(&FileDisk::open(&dir).unwrap(), 7).unwrap();
        root.fresh(1).await.unwrap();
        assert!(contents(&dir).unwrap().is_empty());
    }
}
