//! Connects the SQL databases of `--source` to the three stores, and serves the method behind `triune source`.
//!
//! [`triune_txn::source`] decides what is applied and when. The method is not part of etcd's API, and only root may call it.

mod metrics;
mod sink;

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};
use triune_kv::api::{CallOptions, EtcdApi};
use triune_listener::Listeners;
use triune_member::api::Call;
use triune_member::host::Host;
use triune_txn::postgres::PostgresOutbox;
use triune_txn::source::{Answer, Connect, Op, Query, Report, Sink, SourceStore, Sources};

use self::metrics::SourceMetrics;
use self::sink::StoreSink;
use crate::commit::Commits;
use crate::config::{SourceUrl, SourceUrls};

pub(crate) const PATH: &str = "/triune.Sources/Manage";

/// An empty request changes nothing.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SourcesRequest {
    #[prost(string, optional, tag = "1")]
    pub(crate) resume: Option<String>,
    #[prost(string, optional, tag = "2")]
    pub(crate) forget: Option<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SourcesResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) reports: Vec<Report>,
}

pub(crate) fn add_store(host: &mut Host, urls: &SourceUrls) -> Sources {
    let connect = |url| -> Connect {
        match url {
            SourceUrl::Postgres(url) => Box::new(move || Box::new(PostgresOutbox::new((*url).clone()))),
            #[cfg(feature = "mariadb")]
            SourceUrl::Mariadb(url) => Box::new(move || Box::new(triune_txn::mariadb::MariadbOutbox::new(url.clone()))),
        }
    };
    Sources::add_store(host, urls.iter().map(|(name, url)| (name.clone(), connect(url.clone()))))
}

pub(crate) fn start(host: &mut Host, listeners: &Listeners, commits: &Arc<Commits>) {
    let sink: Arc<dyn Sink> = Arc::new(StoreSink { commits: Arc::clone(commits), logins: listeners.logins().clone() });
    commits.sources.start(host, &sink);
    listeners.collectors().add(Arc::new(SourceMetrics(commits.sources.clone())));
}

pub(crate) async fn serve(
    etcd: &EtcdApi,
    sources: &Sources,
    request: Request<SourcesRequest>,
) -> Result<Response<SourcesResponse>, Status> {
    let (options, SourcesRequest { resume, forget }) = (CallOptions::of(&request), request.into_inner());
    let reports = async || sources.reports().await.map_err(|error| Status::unavailable(error.to_string()));
    let change = async |op: Op, refusal: String| match etcd.ask_store(&options, Call::write(op)).await? {
        (_, Answer::Changed(true)) => Ok(()),
        _ => Err(Status::failed_precondition(refusal)),
    };
    // This read checks the caller's rights.
    etcd.ask(&options, Call::read::<SourceStore>(Query::Cursors, true)).await?;
    if let Some(name) = resume {
        change(Op::resume(name.clone()), format!("no source named {name} is stopped")).await?;
        tracing::warn!(source = name, "an operator has resumed the source");
        let _the_report_shows_how_it_went = sources.wait(&name, RESUME_WAIT).await;
    }
    if let Some(name) = forget {
        if reports().await?.iter().any(|report| report.name == name && report.is_configured) {
            return Err(Status::failed_precondition(format!("remove --source {name} from all members first")));
        }
        change(Op::forget(name.clone()), format!("there is no source named {name}")).await?;
    }
    Ok(Response::new(SourcesResponse { reports: reports().await? }))
}

/// A wait makes the leader notice at once that the source was resumed.
const RESUME_WAIT: Duration = Duration::from_secs(1);
