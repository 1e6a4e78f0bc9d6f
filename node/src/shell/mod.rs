//! The shell: the parts of a member that use threads, files, sockets and clocks. It makes no protocol decisions.
//!
//! | module | responsibility |
//! |---|---|
//! | [`start`], [`dev`], [`recover`], `restore` | the commands with these names |
//! | `lifecycle`, `end` | one run of a member, and why it ended |
//! | `data_dir`, `group_stores`, `dev_dirs`, `member_config` | opening the data directory and recovering the member from it |
//! | `bootstrap`, `peers` | forming or joining a cluster; the addresses of the other members |
//! | `open_doors`, `listen` | the client ports |
//! | `port`, `outputs` | requests to the member, and its outputs |
//! | `store_thread`, `snapshot_sender`, `defrag`, `auto_compaction`, `queue_cleaner`, `queue_repair` | background work on the store |
//! | [`admin`], `pages`, `health`, `metrics` | HTTP pages |

pub mod admin;
mod authority;
mod auto_compaction;
mod bootstrap;
mod calls;
mod connection;
mod data_dir;
mod defrag;
pub mod dev;
pub(crate) mod dev_dirs;
mod dev_examples;
mod end;
mod free_space;
pub mod fuzz;
mod group_stores;
mod health;
mod lifecycle;
mod listen;
mod logs;
mod member_config;
mod metrics;
mod open_doors;
mod open_files;
mod outputs;
mod pacing;
mod page_access;
mod pages;
mod peers;
mod port;
mod queue_cleaner;
mod queue_repair;
mod queue_scheduler;
pub mod recover;
pub(crate) mod restore;
mod snapshot_receiver;
mod snapshot_sender;
pub mod start;
mod store_thread;
mod stores;
