//! Starts a [`Host`] that has its stores, either in the caller's task or in the background as a [`Running`] member.
//!
//! `lifecycle.rs` does the work.

use std::sync::Arc;

use futures_util::future::{BoxFuture, try_join_all};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use triune_transport::{ClusterId, Network};

use super::end::End;
use super::lifecycle;
use super::setup::Host;
use crate::handle::MemberClient;

impl Host {
    /// Runs the member in a task of its own. It forms or joins its cluster there.
    pub fn start(self, network: impl Network + 'static) -> Running {
        let member_client = Arc::clone(self.member_client());
        let (stop, stopped) = watch::channel(false);
        let (ready, is_ready) = watch::channel(false);
        let on_ready = move |_| {
            let _nobody_waits = ready.send(true);
        };
        let task = tokio::spawn(async move { self.run(&network, stopped, on_ready).await });
        Running { member_client, stop, is_ready, task }
    }

    /// Runs the member until `stop` becomes true or it fails. Calls `ready` once, when it starts serving.
    ///
    /// When this returns, all tasks and threads of the member have exited and its directory is unlocked.
    pub async fn run(
        self,
        network: &dyn Network,
        stop: watch::Receiver<bool>,
        ready: impl FnOnce(ClusterId) + Send + 'static,
    ) -> End {
        self.run_boxed(network, stop, Box::new(ready)).await
    }

    /// Boxes the run. A future is compiled in the crate that polls it; behind a pointer, it is compiled here, and once.
    fn run_boxed(
        self,
        network: &dyn Network,
        stop: watch::Receiver<bool>,
        ready: lifecycle::OnReady,
    ) -> BoxFuture<'_, End> {
        Box::pin(lifecycle::run(self, network, stop, ready))
    }
}

/// A member that runs in the background. Dropping this begins a graceful shutdown without waiting for it.
#[derive(Debug)]
#[must_use = "dropping it stops the member"]
pub struct Running {
    member_client: Arc<MemberClient>,
    stop: watch::Sender<bool>,
    is_ready: watch::Receiver<bool>,
    task: JoinHandle<End>,
}

impl Running {
    /// Waits until the member is [ready](MemberClient::not_ready). A new cluster needs all its initial members to be
    /// started.
    ///
    /// # Errors
    /// Why the member has stopped before that.
    pub async fn ready(mut self) -> Result<Self, End> {
        if self.becomes_ready().await { Ok(self) } else { Err(self.ended().await) }
    }

    /// Waits until the member is ready. Returns false if it stops before that.
    pub(super) async fn becomes_ready(&mut self) -> bool {
        self.is_ready.wait_for(|ready| *ready).await.is_ok()
    }

    /// Like [`Self::ready`], for several members of one process.
    ///
    /// # Errors
    /// Why the first of them stopped. The others then stop too.
    pub async fn all_ready(members: impl IntoIterator<Item = Self>) -> Result<Vec<Self>, End> {
        try_join_all(members.into_iter().map(Self::ready)).await
    }

    /// Returns a client for this member and its stores.
    pub const fn member_client(&self) -> &Arc<MemberClient> {
        &self.member_client
    }

    /// Transfers the member's leaderships, makes its writes durable, and waits until it has stopped.
    pub async fn stop(self) -> End {
        self.stop.send_replace(true);
        self.ended().await
    }

    /// Waits until the member stops by itself.
    pub async fn ended(self) -> End {
        self.task.await.unwrap_or_else(|error| End::Panicked(error.to_string()))
    }
}
