//! Starts a [`Node`]: checks its settings, restores its directory if requested, and spawns the member's task.

use tokio::sync::watch;
use triune_member::Error;
use triune_member::host::{End, available_memory};
use triune_member::recovery::forced::{Recover, recover};
use triune_member::store::PlainStore;

use super::restore::Restore;
use super::{MemberTask, Node, blocking, error_of, needs_restart, preflight};
use crate::config::{Config, memory_warnings};
use crate::run::assembly::{Plan, Services};
use crate::stores::Stores;

/// A [`Node`] before its start. See [`Node::builder`].
#[derive(Clone, Debug)]
#[must_use]
pub struct NodeBuilder {
    config: Config,
    stores: Result<Stores, Error>,
    restore: Option<Restore>,
}

impl NodeBuilder {
    pub(super) fn new(config: Config) -> Self {
        Self { config, stores: Ok(Stores::default()), restore: None }
    }

    /// Adds a store of the application. It is replicated, backed up and archived with the built-in stores.
    ///
    /// Each store needs its own [`PlainStore::ID`], and the audit log has 44. A deployment may add, change or remove a
    /// store. A member whose program lacks it keeps and replicates its rows.
    pub fn store<S: PlainStore>(mut self) -> Self {
        self.stores = self.stores.and_then(Stores::with::<S>);
        self
    }

    /// Fills the empty data directory before the start. The members then form a new cluster, so each of the
    /// [peers](Config::peers) must restore the same data.
    pub fn restore(mut self, restore: Restore) -> Self {
        self.restore = Some(restore);
        self
    }

    /// Starts the member, and waits until it serves requests.
    ///
    /// There is no timeout. A new cluster needs all of its [peers](Config::peers), an existing one a majority, and a
    /// standby its promotion. The log says what is missing. Start several members of one process concurrently.
    ///
    /// # Errors
    /// [`Invalid`](crate::ErrorKind::Invalid) for a wrong setting, store or backup, or a port or directory in use.
    /// [`Exhausted`](crate::ErrorKind::Exhausted) if the disk has no space for a new data directory.
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if a host name to listen on does not resolve yet, and
    /// [`Stopped`](crate::ErrorKind::Stopped) if the disk fails.
    ///
    /// # Cancel safety
    /// Dropping the future stops the member, which releases its directory and its ports in the background. A restore
    /// that has begun completes first.
    pub async fn start(self) -> Result<Node, Error> {
        let (report_ready, mut ready) = watch::channel(None);
        let task = self.spawn(report_ready);
        let services = ready.wait_for(Option::is_some).await.ok().and_then(|services| (*services).clone());
        match services {
            Some(services) => Ok(Node { services, task }),
            None => Err(task.ended().await.err().unwrap_or_else(Error::stopped)),
        }
    }

    /// Makes this stopped member a cluster of its own, after a majority is lost permanently. Returns a report for the
    /// operator, and does not start the member.
    ///
    /// This is `triune recover --force-new-cluster`, which rejects a directory with stores that it lacks. **Writes that
    /// had not reached this member are lost.** Run it on one member only, and add the others with empty directories.
    ///
    /// # Errors
    /// If a setting is wrong, or the directory is in use or has no usable data.
    pub async fn force_new_cluster(self) -> Result<String, Error> {
        let force = move || -> anyhow::Result<String> {
            let node = self.config.resolve()?.node;
            let options = Recover {
                data_dir: node.data_dir,
                name: Some(node.name),
                dry_run: false,
                allow_empty: false,
                is_exact: false,
            };
            Ok(recover(&options, &crate::stores::list())?.to_string())
        };
        blocking(force).await
    }

    /// This is not async, so that the member's future is compiled in this crate and not in the application.
    fn spawn(self, ready: watch::Sender<Option<Services>>) -> MemberTask {
        let (stop, stop_requested) = watch::channel(false);
        let (report_result, result) = watch::channel(None);
        tokio::spawn(async move {
            let result = Box::pin(self.run(stop_requested, ready)).await;
            report_result.send_replace(Some(result));
        });
        MemberTask { stop, result }
    }

    async fn run(self, stop: watch::Receiver<bool>, ready: watch::Sender<Option<Services>>) -> Result<(), Error> {
        let plan = blocking(move || self.prepare()).await?;
        loop {
            let end = run_once(&plan, &stop, ready.clone()).await;
            let has_served = ready.borrow().is_some();
            match end {
                End::Stopped | End::Removed if has_served => return Ok(()),
                // Clients belong to one run, so only the application can restart a member that has served.
                _ if has_served => {
                    tracing::error!(reason = %end, "the member has stopped");
                    return Err(error_of(end));
                }
                _ if needs_restart(&end) => {}
                _ => return Err(error_of(end)),
            }
        }
    }

    /// Checks the settings, and restores the directory. It blocks its thread.
    fn prepare(self) -> anyhow::Result<Plan> {
        let plan = Plan { stores: self.stores?, ..Plan::new(self.config.resolve()?) };
        preflight(&plan.config)?;
        for warning in memory_warnings(&plan.config, available_memory()) {
            tracing::warn!("{warning}");
        }
        if let Some(restore) = &self.restore {
            restore.run(&plan)?;
        }
        Ok(plan)
    }
}

async fn run_once(plan: &Plan, stop: &watch::Receiver<bool>, ready: watch::Sender<Option<Services>>) -> End {
    let member = match Node::open(plan, stop).await {
        Ok(member) => member,
        Err(end) => return end,
    };
    let services = member.services.clone();
    let on_ready = move |_| {
        ready.send_replace(Some(services));
    };
    Node::run(member, stop.clone(), on_ready).await
}
