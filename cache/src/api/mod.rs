//! The Redis server that clients talk to. It passes their commands to the log, or to a group's leader.
//!
//! | path | contents |
//! |---|---|
//! | `clients/` | connections, the server's own commands, publish and subscribe |
//! | `server/` | the pure state machine that joins the clients to `leader/` |
//! | `hosting.rs` | translates between that machine and the member |
//! | `service/` | the thread and the sockets that run it |
//! | `config.rs` | the settings of the service |

mod clients;
pub mod config;
pub mod hosting;
pub mod server;
pub(crate) mod service;
