//! The typed client: Redis commands on connections without a socket.
//!
//! | file | contents |
//! |---|---|
//! | `setup.rs` | adds the cache to a member, and opens its ports |
//! | `typed.rs` | [`Client`] and [`Cache`]: keys, codecs and options |
//! | `fill.rs` | what follows a miss in `get_or_load`: who loads, and who waits |
//! | `caller.rs` | one command, with its retries and its timeout |
//! | `lane.rs` | joins the commands of all callers into pipelines |
//! | `connector.rs` | opens connections, and translates their errors |

mod caller;
mod connector;
mod fill;
mod lane;
mod setup;
mod typed;

pub use self::setup::{add, listen, listen_on};
pub use self::typed::{Cache, Client};
