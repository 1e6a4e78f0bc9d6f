//! `triune backup` and `triune restore`.

mod progress;
pub(super) mod restore;
pub(super) mod save;
