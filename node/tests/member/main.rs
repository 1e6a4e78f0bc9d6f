//! Tests of whole members, one behaviour each, in a deterministic cluster. The simulator adds random faults.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    missing_docs,
    unreachable_pub,
    reason = "a test"
)]

mod backpressure;
mod bandwidth;
mod clocks;
mod coordinator;
mod counter;
mod degraded;
mod divergence;
mod entry_cost;
mod fence;
#[path = "../../../sim/simulator/src/member/files.rs"]
mod files;
mod fills;
mod groups;
mod in_flight;
mod kit;
mod leaving;
mod limits;
mod marks;
mod membership;
mod memory;
mod pacing;
mod permissions;
mod placement;
mod queue_groups;
mod readiness;
mod recovered;
mod restored;
mod serving;
mod slices;
mod sources_sql;
mod space;
mod stock;
mod stores;
mod transaction_cost;
#[path = "../../../sim/simulator/src/member/typed.rs"]
mod typed;
mod versions;
mod vetoes;
mod voters;
