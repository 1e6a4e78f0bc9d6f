//! Connects the SQL databases of `--source` to the three stores.
//!
//! [`triune_txn::source`] reads their outboxes, and decides what is applied and when. This module gives it the
//! connections, and a sink that commits the calls.

mod metrics;
mod sink;

use std::sync::Arc;

use triune_listener::Listeners;
use triune_member::host::Host;
use triune_txn::postgres::PostgresOutbox;
use triune_txn::source::{Connect, Retention, Sink, Sources};

use self::metrics::SourceMetrics;
use self::sink::StoreSink;
use crate::commit::Commits;
use crate::config::{SourceHistory, SourceUrl, SourceUrls};

/// Adds the store of the sources' cursors, which record their applied positions. Every member needs it, also one
/// without sources of its own.
pub(crate) fn add_store(host: &mut Host, urls: &SourceUrls) -> Sources {
    Sources::add_store(host, urls.iter().map(|(name, url)| (name.clone(), connector(url.clone()))))
}

/// Starts the tasks that read the sources while this member leads group 0, and adds their metrics.
pub(crate) fn start(host: &mut Host, listeners: &Listeners, commits: &Arc<Commits>, history: &SourceHistory) {
    let sink: Arc<dyn Sink> = Arc::new(StoreSink {
        commits: Arc::clone(commits),
        logins: listeners.logins().clone(),
        recorder: listeners.requests().add_port("source"),
    });
    commits.sources.start(host, &sink, Retention { time: history.retention, bytes: history.retention_bytes });
    listeners.collectors().add(Arc::new(SourceMetrics(commits.sources.clone())));
}

fn connector(url: SourceUrl) -> Connect {
    match url {
        SourceUrl::Postgres(url) => Box::new(move || Box::new(PostgresOutbox::new((*url).clone()))),
        #[cfg(feature = "mariadb")]
        SourceUrl::Mariadb(url) => Box::new(move || Box::new(triune_txn::mariadb::MariadbOutbox::new(url.clone()))),
    }
}
