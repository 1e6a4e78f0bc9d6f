//! etcd's HTTP health checks on the client port: `/health`, `/livez` and `/readyz`.
//!
//! Paths, parameters, status codes and bodies are those of etcd 3.7, because the probes of kubeadm and of load
//! balancers are written for them.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get};
use bytes::Bytes;
use triune_consensus::Role;
use triune_member::api::{AlarmKind, Call, Consistency, DiskLevel, RequestError, Status};
use triune_member::calls::{self, TypedCall};
use triune_member::{MemberClient, Topology};

use crate::api::status_of;
use crate::mvcc::RangeOp;
use crate::store as kv;

/// The three endpoints, and below `/livez` and `/readyz` a path for each check.
pub(super) fn routes(member_client: Arc<MemberClient>) -> Router {
    let mut router = Router::new().route("/health", get(health));
    for (path, checks) in [("/livez", LIVE), ("/readyz", READY)] {
        router = router.route(path, endpoint(checks, Exclusions::Allowed));
        for check in checks {
            let single = endpoint(std::slice::from_ref(check), Exclusions::Ignored);
            router = router.route(&format!("{path}/{}", check.name()), single);
        }
    }
    router.with_state(member_client)
}

/// Whether the query parameter `exclude` can skip checks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Exclusions {
    Allowed,
    Ignored,
}

#[derive(Clone, Copy, Debug)]
enum Check {
    /// Stands in for etcd's liveness check, and has its name. A real read also fails under load, or behind a long entry.
    Running,
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    const fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::Running | Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, member_client: &MemberClient) -> Result<(), String> {
        let fail_if = |failed, reason: &str| if failed { Err(reason.to_owned()) } else { Ok(()) };
        match self {
            Self::DataCorruption => {
                let corrupt = status(member_client).await?.alarms.iter().any(|(_, kind)| *kind == AlarmKind::Corrupt);
                fail_if(corrupt, "alarm activated: CORRUPT")
            }
            Self::Running => member_client.watchdog().not_live().map_or(Ok(()), Err),
            Self::SerializableRead => {
                check_ports(member_client)?;
                read(member_client, Consistency::Local).await
            }
            Self::LinearizableRead => {
                // A read needs no disk, so it can succeed although no write does.
                fail_if(status(member_client).await?.health.is_disk_stuck(), "the disk is stalled")?;
                read(member_client, Consistency::Linearizable).await?;
                // The read covers only the main log. The member must also have caught up in its other groups.
                if let Some(group) = member_client.lagging_group() {
                    return Err(format!("catching up in group {}", group.0));
                }
                fail_if(!status(member_client).await?.is_announced, "waiting for the members' addresses")
            }
            Self::NonLearner => {
                let is_learner = status(member_client).await?.role == Role::Learner;
                fail_if(is_learner && !is_full_member(&member_client.topology().borrow()), "not supported for learner")
            }
        }
    }
}

/// Whether a learner counts as a full member. The cluster chooses at most five voters, and the other members stay
/// learners. Such a member counts as full unless it is about to be promoted, or its disk has yet to replace a lost one.
fn is_full_member(Topology { node, members, .. }: &Topology) -> bool {
    triune_member::system::is_spare(members, *node)
}

/// Runs `checks`. The result of each is listed if one fails or the request has the parameter `verbose`.
fn endpoint(checks: &'static [Check], exclusions: Exclusions) -> MethodRouter<Arc<MemberClient>> {
    get(move |State(member_client): State<Arc<MemberClient>>, uri: Uri| async move {
        let mut report = String::new();
        let mut failed = false;
        for check in checks {
            let name = check.name();
            if exclusions == Exclusions::Allowed && is_excluded(&uri, name) {
                continue;
            }
            let outcome = check.run(&member_client).await;
            failed |= outcome.is_err();
            let _ = match outcome {
                Ok(()) => writeln!(report, "[+]{name} ok"),
                Err(reason) => writeln!(report, "[-]{name} failed: {reason}"),
            };
        }
        if failed {
            tracing::warn!(path = uri.path(), report, "health check failed");
            return (StatusCode::SERVICE_UNAVAILABLE, report + "\n");
        }
        if parameter(&uri, "verbose").next().is_none() {
            report.clear();
        }
        (StatusCode::OK, report + "ok\n")
    })
}

async fn health(State(member_client): State<Arc<MemberClient>>, uri: Uri) -> Response {
    match check_health(&member_client, &uri).await {
        Ok(()) => json(StatusCode::OK, r#"{"health":"true","reason":""}"#.to_owned()),
        Err(reason) => {
            tracing::warn!(path = uri.path(), reason, "health check failed");
            let body = serde_json::json!({ "health": "false", "reason": reason });
            json(StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"))
        }
    }
}

async fn check_health(member_client: &MemberClient, uri: &Uri) -> Result<(), String> {
    let serializable = parameter(uri, "serializable").next() == Some("true");
    let range_error = |error| format!("RANGE ERROR:{error}");
    let status = status(member_client).await.map_err(range_error)?;
    if let Some((_, alarm)) = status.alarms.iter().find(|(_, alarm)| !is_excluded(uri, alarm.name())) {
        return Err(format!("ALARM {}", alarm.name()));
    }
    // Without a quorum of disks that have space, writes are rejected. That is reported as etcd's alarm.
    if status.pressure.quorum >= DiskLevel::Full && !is_excluded(uri, AlarmKind::NoSpace.name()) {
        return Err(format!("ALARM {}", AlarmKind::NoSpace.name()));
    }
    // With `serializable`, older tools use this endpoint as a liveness probe.
    if !serializable {
        // The read below would fail as if there were no leader.
        if status.health.is_disk_stuck() {
            return Err("the disk is stalled".to_owned());
        }
        if !status.has_leader {
            return Err("RAFT NO LEADER".to_owned());
        }
        check_ports(member_client)?;
    }
    read(member_client, Consistency::linearizable_if(!serializable)).await.map_err(range_error)
}

async fn status(member_client: &MemberClient) -> Result<Box<Status>, String> {
    call_with_timeout(member_client, calls::status()).await
}

async fn read(member_client: &MemberClient, consistency: Consistency) -> Result<(), String> {
    let op = RangeOp { key: Bytes::from_static(b"\0"), keys_only: true, ..RangeOp::default() };
    call_with_timeout(member_client, Call::read_with::<kv::KvStore>(kv::Query::Range(op), consistency)).await.map(drop)
}

fn check_ports(member_client: &MemberClient) -> Result<(), String> {
    member_client.watchdog().not_serving().map_or(Ok(()), Err)
}

async fn call_with_timeout<T>(member_client: &MemberClient, call: impl Into<TypedCall<T>>) -> Result<T, String> {
    // The outer timeout is for a member that is stuck, and so cannot enforce the inner one.
    let rejection = match tokio::time::timeout(WITHIN, member_client.call(call).timeout(WITHIN)).await {
        Ok(Ok((_, reply))) => return Ok(reply),
        Ok(Err(error)) => error.rejection,
        Err(_) => RequestError::TimedOut,
    };
    Err(status_of(&rejection).message().to_owned())
}

fn is_excluded(uri: &Uri, name: &str) -> bool {
    parameter(uri, "exclude").any(|value| value == name)
}

/// The values of a query parameter. They are not percent-decoded: no known name or value needs escaping.
fn parameter<'a>(uri: &'a Uri, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = uri.query().unwrap_or_default().split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value)
}

const LIVE: &[Check] = &[Check::Running];
const READY: &[Check] = &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];
/// How long one check may take.
const WITHIN: Duration = Duration::from_secs(5);

pub(super) fn json(code: StatusCode, body: String) -> Response {
    (code, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}
