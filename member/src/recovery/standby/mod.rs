//! A standby cluster: a continuous restore from the [archive](crate::recovery::archive), until `triune promote`
//! promotes it.
//!
//! Each initial member of the future cluster follows the archive by itself, without consensus and without client ports.
//!
//! ```text
//! import the bases ─▶ apply each new cut ─ `end` names this disk, or `triune recover` ─▶ a member of a formed cluster
//!        ▲───────────────┘ a gap, or an object has expired
//! ```
//! | module | responsibility |
//! |---|---|
//! | `follower` | polls the bucket for cuts, roll calls and fences |
//! | `replica` | the rows, which can always be brought to a cut without the bucket |
//! | `position` | the file `standby`, and the change into a member's directory |
//! | `peers` | checks each second that the members reach each other, and have matching settings |
//! | `reporter` | the member's record in the bucket |

mod error;
mod follower;
mod peers;
mod position;
mod replica;
mod reporter;
mod setup;

pub use self::error::StandbyError;
pub use self::follower::{StandbyEnd, StandbyHooks};
pub(crate) use self::position::promoted_from;
pub(super) use self::position::{Founding, Position};
pub(super) use self::replica::Directory;
pub use self::setup::{Standby, StandbySettings, StandbyStatus};
