//! `triune backup` and `triune restore`.

pub(super) mod restore;
pub(super) mod save;
