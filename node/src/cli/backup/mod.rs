//! `triune backup` and `triune restore`. `triune dev --from` reads a backup through [`input`] too.

pub(super) mod input;
pub(super) mod location;
pub(super) mod restore;
pub(super) mod save;

use crate::backup::phase::{Meter, Phase};
use crate::progress::{self, Unit};

/// Draws the bar for one phase of a restore.
pub(super) fn show_phase(phase: Phase) -> Meter {
    let bar = match phase {
        Phase::ListingArchive => progress::bar("listing the archive", Unit::None, None),
        Phase::Importing { bytes } => progress::bar("importing", Unit::Bytes, Some(bytes)),
        Phase::Replaying { cuts } => progress::bar("replaying", Unit::Count("cuts"), Some(cuts)),
        Phase::CheckingBucket { objects } => {
            progress::bar("checking the bucket", Unit::Count("objects"), Some(objects))
        }
    };
    Box::new(move |done| bar.set_position(done))
}
