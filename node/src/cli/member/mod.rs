//! `triune member`: lists and changes the members of a running cluster. The cluster decides whether a change is safe.
//!
//! The commands use etcd's API, so they work with any etcd-compatible server. A cluster with data groups must first
//! move them off a member that leaves. `drain.rs` follows that through the admin API. `PlacementClient::find` returns
//! `None` for any other cluster.

mod drain;
mod set;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::Code;
use triune_kv::internal::api::{NAME_HEADER, is_status_of};
use triune_kv::pb::etcdserverpb::cluster_client::ClusterClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, ResponseHeader, StatusRequest,
};
use triune_listener::HostPort;
use triune_member::api::RequestError;

use self::drain::PlacementClient;
use super::addresses::{connectable, host_port};
use super::client::{Channel, Target, rejected};
use super::output::print_line;
use super::table::Table;
use crate::config::parse_name;
use crate::progress::{self, Unit};
use crate::shell::shell_quote;

#[derive(Debug, Subcommand)]
pub(super) enum MemberAction {
    /// List the members with their roles, replication lag and addresses
    List(CommonOptions),
    /// Add a member, and print the settings with which it joins
    Add(Add),
    /// Drain and remove a member. Its process exits, and its data directory cannot be reused
    Remove {
        #[command(flatten)]
        change: Change,
        /// Cancel the removal of a member that is still draining
        #[arg(long)]
        cancel: bool,
    },
    /// Promote a learner to a voter
    Promote(Change),
    /// Change the peer address of a member
    Update(Update),
    /// Add or remove members until the cluster has exactly the listed ones
    Set(set::Options),
}

/// Options that all `member` commands share.
#[derive(Debug, Args)]
pub(super) struct CommonOptions {
    #[command(flatten)]
    target: Target,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(super) struct Add {
    /// Name of the new member
    #[arg(value_parser = |text: &str| parse_name(text).map_err(|expected| format!("expected {expected}")))]
    name: String,
    /// Address that it advertises to peers
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    peer_addr: HostPort,
    /// Keep the member a learner until `member promote`. By default, it is promoted automatically when a voter is
    /// needed
    #[arg(long)]
    learner: bool,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Debug, Args)]
pub(super) struct Change {
    /// Name or hexadecimal ID of the member
    member: String,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Debug, Args)]
pub(super) struct Update {
    #[command(flatten)]
    change: Change,
    /// New address to advertise to peers
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    peer_addr: HostPort,
}

pub(super) async fn run(action: MemberAction) -> anyhow::Result<ExitCode> {
    match action {
        MemberAction::List(common) => list(common).await,
        MemberAction::Add(add) => self::add(add).await,
        MemberAction::Remove { change, cancel: false } => remove(change).await,
        MemberAction::Remove { change, cancel: true } => cancel_removal(change).await,
        MemberAction::Promote(change) => promote(change).await,
        MemberAction::Update(update) => self::update(update).await,
        MemberAction::Set(options) => set::run(options).await,
    }?;
    Ok(ExitCode::SUCCESS)
}

async fn list(common: CommonOptions) -> anyhow::Result<()> {
    let server = Server::connect(&common.target).await?;
    let MemberList { header, members } = server.members().await?;
    let mut all_progress = all_progress(&members, &common.target, STATUS_TIMEOUT).await;
    // Any user may list the members, but only root can see through the admin API which of them are leaving.
    if let Ok(Some(placement)) = PlacementClient::find(&server, &common.target).await {
        for (member, progress) in members.iter().zip(&mut all_progress) {
            progress.is_leaving = placement.is_leaving(member);
        }
    }

    if common.json {
        let members: Vec<Value> =
            members.iter().zip(&all_progress).map(|(member, progress)| member_json(member, Some(progress))).collect();
        return print_json(header, &json!({ "members": members }));
    }
    let mut table = Table::new(&["ID", "STATUS", "NAME", "ROLE", "LAG", "PEERS", "CLIENTS"]);
    for (member, progress) in members.iter().zip(&all_progress) {
        table.push(vec![
            id_text(member.id),
            status_of(member, Some(progress)).to_owned(),
            or_dash(member.name.clone()),
            progress.role(member).to_owned(),
            progress.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
            or_dash(addresses(&member.peer_ur_ls)),
            or_dash(addresses(&member.client_ur_ls)),
        ]);
    }
    print_line(&table.to_string());
    Ok(())
}

async fn add(Add { name, peer_addr, learner, common }: Add) -> anyhow::Result<()> {
    let server = Server::connect(&common.target).await?;
    let before = server.members().await?.members;
    if before.iter().any(|member| member.name == name) {
        bail!(
            "the cluster already has a member named {name}; choose another name. If {name} lost its disk, start it \
             with its usual command and an empty --data-dir"
        );
    }
    // This only selects the advice below, so a failure must not prevent the addition.
    let placement = PlacementClient::find(&server, &common.target).await;

    let member = MemberAddRequest { peer_ur_ls: vec![peer_url(&peer_addr, before.first())], is_learner: learner };
    let request = add_request(&name, member)?;
    let response = server.client().member_add(request).await.map_err(|status| server.rejected(&status))?.into_inner();
    let member = response.member.unwrap_or_default();
    let started = before.iter().filter(|member| !member.name.is_empty());
    let join = Vec::from_iter(started.flat_map(|member| &member.peer_ur_ls).map(|url| host_port(url)));
    if common.json {
        let member = member_json(&member, None);
        return print_json(response.header.unwrap_or_default(), &json!({ "member": member, "join": join }));
    }

    let next = match placement {
        _ if learner => "it becomes a voter after `triune member promote`",
        Ok(Some(_)) | Err(_) => "it receives replicas once it starts",
        Ok(None) => "it becomes a voter once it has caught up, if the cluster needs one",
    };
    print_line(&format!("member {} added; {next}.", id_text(member.id)));
    print_line(&format!(
        "Start it at {peer_addr} with an empty data directory, and these in place of --initial-cluster:"
    ));
    print_line(&format!("\n  --name {name} --join {}\n", shell_quote(&join.join(","))));
    print_line("Otherwise configure it like the other members. `triune status` then reports settings that differ.");
    if matches!(placement, Ok(Some(placement)) if placement.has_zones()) {
        print_line("Other members have a zone, so give it a --zone too.");
    }
    Ok(())
}

async fn remove(Change { member, common }: Change) -> anyhow::Result<()> {
    let server = Server::connect(&common.target).await?;
    let member = server.find(&member).await?;
    let after = match PlacementClient::find(&server, &common.target).await? {
        Some(placement) => placement.remove(&server, &common.target, &[&member]).await?,
        None => {
            let _bar = progress::bar("draining", Unit::None, None).with_message(member.name.escape_debug().to_string());
            server.remove(&common.target, &member).await?
        }
    };
    let message = format!("{} removed; its process exits, and its data directory can be deleted", title(&member));
    common.report(&after, &message)
}

async fn cancel_removal(Change { member, common }: Change) -> anyhow::Result<()> {
    let server = Server::connect(&common.target).await?;
    let member = server.find(&member).await?;
    let placement =
        PlacementClient::find(&server, &common.target).await?.filter(|placement| placement.is_leaving(&member));
    let mut placement = placement.with_context(|| format!("found no removal of {} to cancel", label(&member)))?;
    placement.cancel_removal(&member).await?;
    common.report(&server.members().await?, &format!("removal of {} cancelled", title(&member)))
}

async fn promote(Change { member, common }: Change) -> anyhow::Result<()> {
    let server = Server::connect(&common.target).await?;
    let member = server.find(&member).await?;
    let request = MemberPromoteRequest { id: member.id };
    let response =
        server.client().member_promote(request).await.map_err(|status| server.rejected(&status))?.into_inner();
    common.report(&MemberList::new(response.header, response.members), &format!("{} is now a voter", title(&member)))
}

async fn update(Update { change: Change { member, common }, peer_addr }: Update) -> anyhow::Result<()> {
    let server = Server::connect(&common.target).await?;
    let member = server.find(&member).await?;
    let request = MemberUpdateRequest { id: member.id, peer_ur_ls: vec![peer_url(&peer_addr, Some(&member))] };
    let response =
        server.client().member_update(request).await.map_err(|status| server.rejected(&status))?.into_inner();
    let message = format!("{} now has the peer address {peer_addr}", title(&member));
    common.report(&MemberList::new(response.header, response.members), &message)
}

/// etcd's request has no field for the name, so it travels as metadata.
fn add_request(name: &str, member: MemberAddRequest) -> anyhow::Result<tonic::Request<MemberAddRequest>> {
    let mut request = tonic::Request::new(member);
    request.metadata_mut().insert(NAME_HEADER, name.parse()?);
    Ok(request)
}

/// Makes a URL of a peer address, with the scheme of an existing member.
fn peer_url(addr: &HostPort, existing: Option<&Member>) -> String {
    let parts = existing.and_then(|member| member.peer_ur_ls.first()?.split_once("://"));
    format!("{}://{addr}", parts.map_or("http", |(scheme, _)| scheme))
}

impl CommonOptions {
    /// Prints the result of a change: the message, or with `--json` the members after it.
    fn report(&self, after: &MemberList, message: &str) -> anyhow::Result<()> {
        if !self.json {
            print_line(message);
            return Ok(());
        }
        let members: Vec<Value> = after.members.iter().map(|member| member_json(member, None)).collect();
        print_json(after.header, &json!({ "members": members }))
    }
}

/// The members, as one of them has listed them.
struct MemberList {
    /// Contains the IDs of the cluster and of the member that responded.
    header: ResponseHeader,
    members: Vec<Member>,
}

impl MemberList {
    fn new(header: Option<ResponseHeader>, members: Vec<Member>) -> Self {
        Self { header: header.unwrap_or_default(), members }
    }
}

/// A connection to one member's etcd port.
struct Server {
    endpoint: String,
    channel: Channel,
}

impl Server {
    /// Connects to the first endpoint that can be reached.
    async fn connect(target: &Target) -> anyhow::Result<Self> {
        let (endpoint, channel) = target.connect_any().await?;
        Ok(Self { endpoint: endpoint.to_owned(), channel })
    }

    fn client(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    /// Adds advice to the failure of a change.
    fn rejected(&self, status: &tonic::Status) -> anyhow::Error {
        let advice = match status.code() {
            _ if is_status_of(status, RequestError::Unhealthy) => {
                "; too few voters would be running after this change. Start or remove the stopped members first"
            }
            Code::Unavailable | Code::DeadlineExceeded => {
                "; check with `triune member list` whether the change took effect before you retry"
            }
            _ => "",
        };
        anyhow::anyhow!("{:#}{advice}", rejected(&self.endpoint, status))
    }

    async fn members(&self) -> anyhow::Result<MemberList> {
        let response = self.member_list().await?.into_inner();
        Ok(MemberList::new(response.header, response.members))
    }

    /// Lists the members, and unlike etcd also names those that have not started.
    async fn named_members(&self) -> anyhow::Result<Vec<Member>> {
        let (metadata, MemberListResponse { mut members, .. }, _) = self.member_list().await?.into_parts();
        let names = metadata.get_all(NAME_HEADER).iter().filter_map(|value| value.to_str().ok()?.split_once('='));
        for (id, name) in names {
            if let Some(member) = members.iter_mut().find(|member| id.parse() == Ok(member.id)) {
                member.name = name.into();
            }
        }
        Ok(members)
    }

    async fn member_list(&self) -> anyhow::Result<tonic::Response<MemberListResponse>> {
        let request = MemberListRequest { linearizable: true };
        self.client().member_list(request).await.map_err(|status| match status.code() {
            // A read has changed nothing, so the advice for an unknown outcome would mislead.
            Code::Unavailable | Code::DeadlineExceeded => rejected(&self.endpoint, &status),
            _ => self.rejected(&status),
        })
    }

    /// Removes a member of a cluster without data groups, and returns the members that remain.
    async fn remove(&self, target: &Target, member: &Member) -> anyhow::Result<MemberList> {
        let before = self.members().await?;
        let status = match self.client().member_remove(MemberRemoveRequest { id: member.id }).await {
            Ok(response) => {
                let response = response.into_inner();
                return Ok(MemberList::new(response.header, response.members));
            }
            Err(status) => status,
        };

        // A member can learn of its own removal from a peer, and stop before it has responded. The others then know.
        let is_own_removal = before.header.member_id == member.id;
        let is_rejection = is_status_of(&status, RequestError::Unhealthy)
            || matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument | Code::PermissionDenied);
        if is_own_removal && !is_rejection {
            let others = before.members.iter().filter(|other| other.id != member.id);
            let others = target.with_endpoints(others.flat_map(|other| other.client_ur_ls.clone()).collect());
            if let Some(after) = wait_until_removed(&others, &before, &[member]).await {
                return Ok(after);
            }
        }
        Err(self.rejected(&status))
    }

    /// Finds a member by name or ID.
    async fn find(&self, wanted: &str) -> anyhow::Result<Member> {
        pick(&self.named_members().await?, wanted).cloned()
    }
}

/// Polls [`list_without`], because the removal of a leader is followed by an election. Returns `None` after a timeout.
async fn wait_until_removed(target: &Target, before: &MemberList, removed: &[&Member]) -> Option<MemberList> {
    let wait_max = target.timeout().max(ELECTION_WAIT);
    let began = Instant::now();
    while began.elapsed() < wait_max {
        if let Some(after) = list_without(target, before, removed).await {
            return Some(after);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    None
}

/// Returns the first list of an endpoint that is of the same cluster as `before`, and has none of `removed`.
async fn list_without(target: &Target, before: &MemberList, removed: &[&Member]) -> Option<MemberList> {
    // A removed member accepts connections until it has stopped, but no longer responds. The callers put the members
    // that stay at the end of the endpoints, so the search begins there.
    for endpoint in target.endpoints().iter().rev() {
        let Ok(channel) = target.connect(endpoint).await else { continue };
        let Ok(list) = (Server { endpoint: endpoint.clone(), channel }).members().await else { continue };
        let lacks_all = list.members.iter().all(|member| removed.iter().all(|gone| gone.id != member.id));
        if list.header.cluster_id == before.header.cluster_id && lacks_all {
            return Some(list);
        }
    }
    None
}

/// Finds a member by name or ID. Names take precedence, because a name can look like an ID.
fn pick<'a>(members: &'a [Member], wanted: &str) -> anyhow::Result<&'a Member> {
    let by_name = members.iter().find(|member| member.name == wanted);
    let id = u64::from_str_radix(wanted.strip_prefix("0x").unwrap_or(wanted), 16).ok();
    let by_id = || members.iter().find(|member| Some(member.id) == id);
    by_name.or_else(by_id).with_context(|| {
        let known = members.iter().map(|member| {
            let name = if member.name.is_empty() { "(unstarted)" } else { &member.name };
            format!("{} {name}", id_text(member.id))
        });
        format!("the cluster has no member {wanted}; its members are {}", known.collect::<Vec<_>>().join(", "))
    })
}

/// The status that a member reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Progress {
    /// Whether the member is the leader, or `None` if it is unreachable.
    leads: Option<bool>,
    /// Whether the member knows a leader, and is not a learner that replaces a lost disk.
    votes: bool,
    /// How many entries it has yet to apply to reach the most advanced member.
    lag: Option<u64>,
    /// Whether the member's groups are moving away for its removal.
    is_leaving: bool,
}

impl Progress {
    fn role(self, member: &Member) -> &'static str {
        match (member.is_learner, self.leads) {
            (true, None) if !member.client_ur_ls.is_empty() => "learner, unreachable",
            (true, _) => "learner",
            (false, Some(true)) => "voter, leader",
            (false, Some(false)) => "voter",
            (false, None) => "voter, unreachable",
        }
    }
}

/// Requests the status of all members concurrently. A member that needs more than `timeout_max` counts as down.
async fn all_progress(members: &[Member], target: &Target, timeout_max: Duration) -> Vec<Progress> {
    let mut requests = JoinSet::new();
    for (at, member) in members.iter().enumerate() {
        let target = target.with_timeout(target.timeout().min(timeout_max));
        let urls = member.client_ur_ls.clone();
        requests.spawn(async move {
            let mut status = None;
            for url in urls {
                let Ok(channel) = target.connect(&url).await else { continue };
                let response = MaintenanceClient::new(channel).status(StatusRequest {}).await;
                status = status.or_else(|| response.ok().map(tonic::Response::into_inner));
            }
            (at, status)
        });
    }
    let responses = requests.join_all().await;
    // The lag is measured against the highest commit index. In a status, leader 0 means that there is none.
    let top = responses.iter().filter_map(|(_, status)| status.as_ref()).map(|status| status.raft_index).max();
    let mut all_progress = vec![Progress::default(); members.len()];
    for (at, status) in responses {
        if let (Some(progress), Some(status), Some(top)) = (all_progress.get_mut(at), status, top) {
            let me = status.header.unwrap_or_default().member_id;
            *progress = Progress {
                leads: Some(status.leader != 0 && status.leader == me),
                votes: status.leader != 0 && !status.is_learner,
                lag: Some(top.saturating_sub(status.raft_applied_index)),
                is_leaving: false,
            };
        }
    }
    all_progress
}

/// As in etcd, a member that was added but has never connected is "unstarted".
const fn status_of(member: &Member, progress: Option<&Progress>) -> &'static str {
    match progress {
        Some(Progress { is_leaving: true, .. }) => "leaving",
        _ if member.name.is_empty() => "unstarted",
        _ => "started",
    }
}

fn member_json(member: &Member, progress: Option<&Progress>) -> Value {
    let mut value = json!({
        "ID": id_text(member.id),
        "status": status_of(member, progress),
        "name": member.name,
        "peerURLs": member.peer_ur_ls,
        "clientURLs": member.client_ur_ls,
        "isLearner": member.is_learner,
    });
    if let (Some(progress), Some(fields)) = (progress, value.as_object_mut()) {
        fields.insert("isLeader".to_owned(), json!(progress.leads));
        fields.insert("lag".to_owned(), json!(progress.lag));
    }
    value
}

fn print_json(header: ResponseHeader, body: &Value) -> anyhow::Result<()> {
    let mut value = json!({
        "header": { "cluster_id": id_text(header.cluster_id), "member_id": id_text(header.member_id) },
    });
    if let (Some(value), Some(body)) = (value.as_object_mut(), body.as_object()) {
        value.extend(body.clone());
    }
    print_line(&serde_json::to_string(&value)?);
    Ok(())
}

/// Formats a member ID as in the logs: 16 hexadecimal digits.
fn id_text(id: u64) -> String {
    format!("{id:016x}")
}

/// Returns `member ID (NAME)`, to begin a sentence.
fn title(member: &Member) -> String {
    let id = id_text(member.id);
    if member.name.is_empty() { format!("member {id}") } else { format!("member {id} ({})", member.name) }
}

/// Returns the name, or the ID of a member without one.
fn label(member: &Member) -> String {
    if member.name.is_empty() { id_text(member.id) } else { member.name.clone() }
}

fn addresses(urls: &[String]) -> String {
    urls.iter().map(|url| host_port(url)).collect::<Vec<_>>().join(",")
}

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}

/// A member that is down must not keep the list waiting.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const ELECTION_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str) -> Member {
        Member { id, name: name.to_owned(), ..Member::default() }
    }

    #[test]
    fn a_member_is_found_by_name_or_by_hex_id() {
        let members = [member(0xab, "m1"), member(0xcd, "ab"), member(0xef, "")];
        for (wanted, id) in [("m1", 0xab), ("ab", 0xcd), ("00000000000000ab", 0xab), ("0xEF", 0xef), ("cd", 0xcd)] {
            assert_eq!(pick(&members, wanted).unwrap().id, id, "{wanted}");
        }
        let message = pick(&members, "m9").unwrap_err().to_string();
        assert!(message.contains("m9") && message.contains("00000000000000ab m1"), "{message}");
        assert!(message.ends_with("00000000000000ef (unstarted)"), "{message}");
    }

    #[test]
    fn urls_lose_their_scheme() {
        assert_eq!(addresses(&["http://a:1".to_owned(), "https://b:2/".to_owned(), "c:3".to_owned()]), "a:1,b:2,c:3");
        assert_eq!(or_dash(addresses(&[])), "-");
    }

    #[test]
    fn json_has_etcds_names_and_hex_ids() {
        let progress = Progress { leads: Some(true), votes: true, lag: Some(3), is_leaving: false };
        let text = member_json(&member(0xab, "m1"), Some(&progress)).to_string();
        assert!(text.contains("\"ID\":\"00000000000000ab\"") && text.contains("\"lag\":3"), "{text}");
    }
}
