//! [`Node`]: a member with all stores within an application.
//!
//! The member runs in a task of its own, from its first check to its last write. So no future of the caller holds a
//! file or a port, and dropping one only asks that task to stop.

mod backup;
mod builder;
mod calls;
mod launch;
mod local;
mod members;
mod restore;
mod users;

use std::{fmt, io};

use axum::Router;
use tokio::sync::watch;
use triune_member::host::End;
use triune_member::{Error, ErrorKind};
use triune_storage::DiskError;

pub use self::builder::NodeBuilder;
pub(super) use self::launch::{needs_restart, preflight};
pub use self::local::LocalClusterBuilder;
pub use self::members::Member;
pub use self::restore::Restore;
use super::assembly::Services;
use crate::admin::mounted::{self, Anonymous};
use crate::client::Client;
use crate::config::Config;

/// A running member of a cluster, with a key-value store, a cache and a queue.
///
/// Keep it for as long as its [`Client`]s are in use. Dropping it begins a graceful shutdown without waiting for it. All
/// methods take `&self`, so tasks can share it in an `Arc`.
///
/// Its methods act as the user `root`, and their changes appear in the audit log. The member runs on the caller's tokio
/// runtime: a task that blocks that runtime also delays heartbeats, and can cause an election.
#[must_use = "dropping it stops the member"]
pub struct Node {
    services: Services,
    task: MemberTask,
}

impl Node {
    /// Prepares a member. Finish with [`NodeBuilder::start`].
    pub fn builder(config: Config) -> NodeBuilder {
        NodeBuilder::new(config)
    }

    /// Prepares a whole cluster within this process, for a test. Finish with [`LocalClusterBuilder::start`].
    pub fn local_cluster() -> LocalClusterBuilder {
        LocalClusterBuilder::new()
    }

    /// Returns a client of all stores, with the permissions of `root`.
    pub fn client(&self) -> Client {
        self.services.client.clone()
    }

    /// Returns the metrics of the member, its stores and the process, in the OpenMetrics text format.
    pub async fn metrics(&self) -> String {
        self.services.exporter.scrape().await
    }

    /// Returns the routes of the admin port for the application's own server: the console, `/metrics`, `/healthz`,
    /// `/readyz` and the admin API under `/api`.
    ///
    /// The health checks are open. The other routes need a login, so serve them over TLS. Without
    /// [authentication](Config::root_password_file) they deny everyone; use [`Config::admin_addr`] for development.
    ///
    /// ```no_run
    /// # use std::net::SocketAddr;
    /// # async fn serve(node: triune_node::Node, listener: tokio::net::TcpListener) -> std::io::Result<()> {
    /// let app = axum::Router::new().nest("/triune", node.admin_routes());
    /// axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await
    /// # }
    /// ```
    /// The console is then at `/triune`. The clients' addresses go into the audit log, and keep the failed logins of
    /// one client from delaying the others.
    pub fn admin_routes<S>(&self) -> Router<S> {
        self.mounted_routes(Anonymous::Denied).with_state(())
    }

    /// Like [`Self::admin_routes`], for an application that protects the routes with its own middleware. While
    /// authentication is off, any request that reaches them can read all data and remove members.
    pub fn unguarded_admin_routes<S>(&self) -> Router<S> {
        self.mounted_routes(Anonymous::Served).with_state(())
    }

    /// Waits until the member has stopped, and has released its directory and its ports. It is cancel safe.
    ///
    /// The result is `Ok` after a shutdown, and after the member's removal from its cluster.
    ///
    /// # Errors
    /// Why the member has failed, such as a disk error or corrupt data. Its clients stay stopped, so exit and let a
    /// supervisor restart the program. The next start repairs what the other members can supply.
    pub async fn stopped(&self) -> Result<(), Error> {
        self.task.ended().await
    }

    /// Transfers the member's leaderships, ends the streams of its clients, and waits until it has stopped. The shutdown
    /// continues if the future is dropped.
    ///
    /// # Errors
    /// As [`Self::stopped`].
    pub async fn shutdown(&self) -> Result<(), Error> {
        self.task.stop.send_replace(true);
        self.stopped().await
    }

    fn mounted_routes(&self, anonymous: Anonymous) -> Router {
        let Services { admin, exporter, session, .. } = &self.services;
        mounted::routes(admin, exporter, session, anonymous)
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("is_stopped", &self.services.session.is_closed()).finish_non_exhaustive()
    }
}

/// The handle of the task that runs a member. Dropping it stops the member.
struct MemberTask {
    stop: watch::Sender<bool>,
    /// `None` until the task has ended.
    result: watch::Receiver<Option<Result<(), Error>>>,
}

impl MemberTask {
    async fn ended(&self) -> Result<(), Error> {
        let mut receiver = self.result.clone();
        let result = receiver.wait_for(Option::is_some).await.ok().and_then(|result| (*result).clone());
        result.unwrap_or_else(|| {
            Err(Error::new(ErrorKind::Stopped, "the member has panicked, or its runtime has shut down"))
        })
    }
}

impl Drop for MemberTask {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

fn error_of(end: End) -> Error {
    let kind = match &end {
        End::Rejected(error) if is_disk_full(&**error) => ErrorKind::Exhausted,
        End::Rejected(_) | End::NotAMember(_) => ErrorKind::Invalid,
        _ => ErrorKind::Stopped,
    };
    Error::new(kind, end)
}

fn is_disk_full(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(error.downcast_ref::<DiskError>(), Some(DiskError::NoSpace { .. }))
        || error.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::StorageFull)
        || error.source().is_some_and(is_disk_full)
}

fn invalid(message: impl fmt::Display) -> Error {
    Error::new(ErrorKind::Invalid, message.to_string())
}

/// Runs work that blocks its thread. An error other than an [`Error`] is taken for a wrong path, file or setting,
/// unless the disk is full.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> Result<T, Error> {
    let result = tokio::task::spawn_blocking(work).await.map_err(|error| Error::new(ErrorKind::Stopped, error))?;
    result.map_err(|error| {
        let kind = if is_disk_full(&*error) { ErrorKind::Exhausted } else { ErrorKind::Invalid };
        error.downcast::<Error>().unwrap_or_else(|error| Error::new(kind, format!("{error:#}")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_on_a_full_disk_is_exhausted() {
        let full = anyhow::Error::new(DiskError::NoSpace { path: "identity.new".into() });
        assert_eq!(error_of(End::rejected(full.context("data directory a"))).kind(), ErrorKind::Exhausted);
    }
}
