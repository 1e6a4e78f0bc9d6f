//! The shell: everything of a member that touches threads, files, sockets and clocks. It decides nothing.
//!
//! | module | runs |
//! |---|---|
//! | [`start`], [`dev`] | one member until a signal; several, each dropped and started again on its own |
//! | `dev_dirs` | the directories that `dev` may use and empty |
//! | `life` | one life of one member, from lock to unlock |
//! | [`recover`] | a stopped directory, made a cluster of its own |
//! | `home` | its directory: identity, log, store |
//! | `meet` | words by address: forming the cluster, joining it, coming back |
//! | `care` | auto-compaction |
//! | `defrag` | defragmentation, on the store thread |
//! | `health`, `metrics` | health checks and metrics under the names that etcd uses |
//! | `port`, `store_thread` | the ways into and out of the driver |
//! | `listen`, [`admin`], `pages` | connections, the admin pages, etcd's pages |

pub mod admin;
mod authority;
mod care;
mod connection;
mod defrag;
pub mod dev;
pub(crate) mod dev_dirs;
mod end;
pub mod fuzz;
mod health;
mod home;
mod life;
mod listen;
mod logs;
mod meet;
mod member_config;
mod metrics;
mod open_doors;
mod outputs;
mod pacing;
mod pages;
mod peers;
mod port;
pub mod recover;
pub mod start;
mod store_thread;
