//! The stores of a group. The list below is the only place that names them all.
//!
//! To add a store, copy the folder `example`, implement the traits of `engine.rs`, and add the module and one line to
//! the list. The rules of a store belong in its own crate; its folder here only connects that crate to the member.

pub mod auth;
pub mod cache;
#[cfg(test)]
pub mod example;
pub mod kv;
pub mod mq;
pub mod system;

#[macro_use]
mod list;

stores! {
    system: System(system::SystemStore),
    kv: Kv(kv::KvStore),
    cache: Cache(cache::Cache),
    mq: Mq(mq::MqStore),
    auth: Auth(auth::AuthStore),
    #[cfg(test)]
    example: Example(example::Counter),
}

mod authorize;
#[cfg(test)]
mod conformance;
mod dispatch;
pub(super) mod engine;
mod messages;

pub(super) use dispatch::{Outbox, state_tables};
pub use messages::Ops;
pub(super) use messages::Question;
