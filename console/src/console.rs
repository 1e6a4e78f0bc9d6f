//! The crate's entry point. [`Console`] serves the read-only web pages, and provides the cluster views that the admin
//! API and the metrics share with them.

use std::sync::Arc;

use axum::Router;
use triune_cache::internal::service::CacheService;
use triune_listener::Listeners;
use triune_member::api::RequestError;
use triune_member::host::Host;
use triune_mq::internal::api::Inspector;
use triune_txn::source::Sources;

use crate::audit::{AuditEntries, AuditFilter};
use crate::cluster::Cluster;
use crate::commits::CommitStats;
use crate::groups::Groups;
use crate::pages::{self, Site};
use crate::recorder::Recorder;
use crate::report::Problem;
use crate::requests::{Hottest, RequestPoll, SlowRequests};
use crate::settings::Configuration;
use crate::status_poll::StatusPoll;

/// One member's console. A clone shares it.
#[derive(Clone, Debug)]
pub struct Console(Site);

impl Console {
    /// Makes the member record its rates and events, and report them to the others. Every member needs this, even one that
    /// serves no pages. The member must have the key-value store and the queue.
    pub fn add(
        host: &mut Host,
        listeners: &Listeners,
        cache: CacheService,
        sources: Sources,
        commits: Arc<dyn CommitStats>,
        configuration: Configuration,
    ) -> Self {
        let recorder = Recorder::new(host, listeners, cache.clone(), commits, configuration);
        let queue = Arc::new(Inspector::add(host));
        let status_poll = Arc::new(StatusPoll::add(host, recorder));
        host.spawn(Arc::clone(&status_poll.recorder).watch_backlogs(Arc::clone(&queue)));
        Self(Site {
            status_poll,
            requests: RequestPoll::add(host, listeners),
            logins: listeners.logins().clone(),
            queue,
            cache,
            sources,
        })
    }

    /// Adds the problems of the SQL sources to this member's, whenever it leads group 0. That costs a query in each
    /// database every five seconds, so call it only for a member that has sources.
    pub fn watch_sources(&self, host: &mut Host) {
        host.spawn(Arc::clone(&self.0.status_poll.recorder).watch_sources(self.0.sources.clone()));
    }

    /// Tells the other members where a browser reaches this console. A page of theirs links to it when they fail. Only the
    /// first call counts.
    pub fn advertise(&self, url: String) {
        self.0.status_poll.recorder.console_url.get_or_init(|| url);
    }

    /// Polls all members, and waits up to a second for them. Concurrent calls share the work. The caller checks
    /// permissions.
    pub async fn cluster(&self) -> Arc<Cluster> {
        self.0.status_poll.current().await
    }

    /// Returns the problems that this member found at its last sample, at most two seconds ago.
    pub fn own_problems(&self) -> Vec<Problem> {
        self.0.status_poll.recorder.sampled_problems.lock().clone()
    }

    /// Returns the group placement from local state, so it needs no leader. The caller checks permissions.
    ///
    /// # Errors
    /// If the member has not joined a cluster, is stopping, or does not respond within two seconds.
    pub async fn groups(&self) -> Result<Groups, RequestError> {
        self.0.status_poll.recorder.groups().await
    }

    /// Polls all members for their latest slow requests, and waits up to two seconds. The caller checks permissions.
    pub async fn slow_requests(&self) -> SlowRequests {
        self.0.requests.slow().await
    }

    /// Polls all members for their hottest clients, keys and topics, likewise.
    pub async fn hottest(&self) -> Hottest {
        self.0.requests.hottest().await
    }

    /// Returns the latest entries of the audit log that match. It needs no leader. The caller checks permissions.
    ///
    /// # Errors
    /// If the member rejects a read.
    pub async fn audit(&self, filter: &AuditFilter) -> Result<AuditEntries, RequestError> {
        filter.read(&self.0.logins).await
    }

    /// Returns the pages, for [`triune_listener::http::serve`]. They require a login while authentication is enabled.
    pub fn routes(&self) -> Router {
        pages::routes(self.0.clone())
    }
}
