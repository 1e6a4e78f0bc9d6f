//! The simulated disk: the disk model of `triune_storage`, with faults that a seed chooses.
//!
//! | layer | file | adds |
//! |---|---|---|
//! | `DiskImage` | `storage/src/image` | live and durable bytes and names; what a power loss can leave |
//! | `Device` | `device.rs` | random and scheduled faults, a capacity, counters, open files |
//! | [`SimDisk`] | `handle.rs` | a lock, and the `Disk` trait |
//!
//! 1. What was synced survives every crash, unless a bit flip, a misdirected write or a lying sync was requested.
//! 2. A crash leaves each sector old or new, never a mixture. A write of several sectors may be torn between them.
//! 3. An open file dies with its process: after a crash or a kill it returns errors. A kill keeps the page cache.

mod device;
mod handle;

pub use self::device::{DiskFaults, DiskOp, DiskStats};
pub use self::handle::SimDisk;

#[cfg(test)]
mod tests;
