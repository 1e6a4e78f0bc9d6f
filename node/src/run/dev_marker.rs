//! Recognises a data directory of `triune dev`, which no other member may use. `dev_dirs.rs` writes the marker.

use std::path::Path;

use anyhow::ensure;
use triune_storage::layout::DEV_MARKER;

/// Fails if `dir` belongs to `triune dev`.
pub(super) fn reject_marked(dir: &Path) -> anyhow::Result<()> {
    ensure!(
        !is_marked(dir),
        "data directory {} belongs to `triune dev`, which deletes it with --fresh; choose another --data-dir, or delete \
         the file {DEV_MARKER} in it to take it over",
        dir.display()
    );
    Ok(())
}

pub(super) fn is_marked(dir: &Path) -> bool {
    dir.join(DEV_MARKER).is_file()
}
