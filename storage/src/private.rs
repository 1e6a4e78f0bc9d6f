//! Keeps other local users out of a data directory.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::layout;

pub(crate) const FILE_MODE: u32 = 0o600;
pub(crate) const DIR_MODE: u32 = 0o700;

/// Removes the access of the group and of others from what an earlier release or a copy has left in `root`.
///
/// It changes only what belongs to the [`layout`] of a member's data, and `root` itself only if that has nothing else. The
/// operator may have chosen a directory that others need, such as `/tmp`.
pub(crate) fn restrict_existing(root: &Path) -> io::Result<()> {
    let has_data = [layout::IDENTITY, layout::RESTORED, layout::STANDBY].iter().any(|name| root.join(name).exists());
    let mut has_foreign = false;
    let mut restricted = Ok(());
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        match entry.file_name().to_str() {
            Some(name) if has_data && is_own(name) => restricted = restricted.and(restrict_tree(&entry.path())),
            Some("lost+found" | layout::LOCK | layout::DEV_MARKER) => {}
            _ => has_foreign = true,
        }
    }
    if !has_foreign && mode_of(root)? & STICKY == 0 {
        // The root of a Kubernetes volume belongs to another user.
        let _not_the_owner = fs::set_permissions(root, Permissions::from_mode(DIR_MODE));
    }
    // Files that another user has written cannot be changed, but a closed root hides them.
    if mode_of(root)? & OTHERS == 0 { Ok(()) } else { restricted }
}

/// Whether a member creates this name at the top of its data directory.
fn is_own(name: &str) -> bool {
    use layout::{DEV_MARKER, GROUPS, IDENTITY, LOCK, MQ, RESTORED, RETIRED, STANDBY, WAL};
    let names = [LOCK, DEV_MARKER, STANDBY, IDENTITY, WAL, GROUPS, MQ, RESTORED, "spool", "rehearsal"];
    names.contains(&name.strip_suffix(".new").unwrap_or(name))
        || [RETIRED, "fenced-", "archived-"].iter().any(|prefix| name.starts_with(prefix))
}

fn mode_of(path: &Path) -> io::Result<u32> {
    Ok(fs::metadata(path)?.permissions().mode())
}

/// Changes a directory after its contents. So a private one needs no visit, and a start does not take longer with many files.
fn restrict_tree(path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    let mode = metadata.permissions().mode();
    if mode & (GROUP | OTHERS) == 0 {
        return Ok(());
    }
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            // A link may lead anywhere. At the top it is followed, because the log may be on another disk.
            if !entry.file_type()?.is_symlink() {
                restrict_tree(&entry.path())?;
            }
        }
    }
    match fs::set_permissions(path, Permissions::from_mode(mode & DIR_MODE)) {
        // The member has its access through the group, as on a volume that another user has written.
        Err(_) if mode & OTHERS == 0 => Ok(()),
        result => result.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;
const STICKY: u32 = 0o1000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testdir::TestDir;
    use crate::{Disk as _, FileDisk, OpenMode};

    #[test]
    fn new_and_existing_data_is_private_and_other_files_are_left_alone() {
        for has_foreign in [false, true] {
            let dir = TestDir::new("private");
            let mode = |name: &str| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
            fs::create_dir_all(dir.path().join("groups/0")).unwrap();
            let files = ["groups/0/state", "identity", "notes"];
            for name in &files[..2 + usize::from(has_foreign)] {
                fs::write(dir.path().join(name), "").unwrap();
                fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o644)).unwrap();
            }
            for name in ["", "groups", "groups/0"] {
                fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o755)).unwrap();
            }

            let disk = FileDisk::open(dir.path()).unwrap();
            disk.create_dir_all("wal/new").unwrap();
            disk.open("standby", OpenMode::Create).unwrap();
            assert_eq!(["groups", "groups/0", "wal", "wal/new"].map(mode), [0o700; 4]);
            assert_eq!(["groups/0/state", "identity", "standby", "LOCK"].map(mode), [0o600; 4]);
            assert_eq!(mode(""), if has_foreign { 0o755 } else { 0o700 });
            assert!(!has_foreign || mode("notes") == 0o644);
        }
    }

    #[test]
    fn a_directory_without_a_members_data_is_left_alone() {
        let dir = TestDir::new("private");
        let spool = dir.path().join("spool");
        fs::create_dir_all(&spool).unwrap();
        fs::set_permissions(&spool, Permissions::from_mode(0o755)).unwrap();
        FileDisk::open(dir.path()).unwrap();
        assert_eq!(mode_of(&spool).unwrap() & 0o777, 0o755);
    }
}
