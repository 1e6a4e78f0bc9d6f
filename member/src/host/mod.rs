//! Runs the member's pure core on threads, files, a network and a clock. It makes no protocol decisions.
//!
//! ```text
//! Host::open ─ add stores, serve ports ─ Host::start ─ form or join ─ ready ─ Running::stop ─ leadership transferred
//! ```
//! | module | responsibility |
//! |---|---|
//! | `setup`, `lifecycle`, `end` | one run of a member, and why it ended |
//! | `data_dir`, `member_config` | opening the data directory and recovering the member from it |
//! | `bootstrap`, `peers`, `names` | forming or joining a cluster; the addresses and names of the other members |
//! | `port`, `outputs` | requests to the member, and its outputs |
//! | `free_space`, `used_space`, `memory`, `allocator` | measuring the disk and the memory |
//! | `store_thread`, `snapshot_sender`, `snapshot_receiver`, `defrag`, `purge` | background work on the state files |
//! | `standby` | the rehearsal of a start, and the first write after a promotion |
//! | `local` | a whole cluster in one process, for tests |

mod allocator;
mod bootstrap;
mod data_dir;
mod defrag;
mod end;
mod free_space;
mod lifecycle;
mod local;
mod member_config;
mod memory;
mod metrics;
mod names;
mod outputs;
mod peers;
mod port;
mod purge;
mod running;
mod scrub;
mod settings;
mod setup;
mod snapshot_receiver;
mod snapshot_sender;
mod standby;
mod store_thread;
mod timer;
mod used_space;

pub use self::allocator::CountingAllocator;
pub use self::data_dir::{DataDirError, lock, lock_any_format, retire};
pub use self::end::End;
pub use self::local::LocalCluster;
pub use self::memory::{ALLOCATED, AllocationCounter, available_memory};
pub use self::metrics::Metrics;
pub use self::running::Running;
pub use self::settings::{ConsensusSettings, Settings, StorageSettings};
pub use self::setup::{Departure, Host, HostedService};
pub use self::timer::{Timer, Timings};
pub use crate::handle::Relay;
pub use crate::state_files::StateFiles;
