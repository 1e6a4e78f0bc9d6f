//! The state machine's part in placement.

mod hosting;

pub(super) use self::hosting::{Action, Hosting, Opening};
