//! `triune backup` and `triune restore`. `triune dev --from` reads a backup through [`input`] too.

pub(super) mod input;
pub(super) mod location;
pub(super) mod restore;
pub(super) mod save;
