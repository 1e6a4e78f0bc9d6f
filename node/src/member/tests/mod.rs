//! Tests of whole members, one behaviour each, in a cluster without chance. `tests/sim_member.rs` adds random faults.

mod backpressure;
#[path = "../../../tests/sim_member/files.rs"]
mod files;
mod groups;
mod kit;
mod leaving;
mod limits;
mod membership;
mod restored;
mod rights;
mod serving;
mod shards;
mod slices;
mod space;
mod stores;
mod table;
mod time;

use crate::member;
