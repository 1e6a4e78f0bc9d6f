//! `triune member`: lists and changes the members of a running cluster through the etcd API. The cluster decides
//! whether a change is safe.

#[cfg_attr(not(feature = "all-stores"), path = "no_drain.rs")]
mod drain;
mod set;

use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::Code;
use triune_kv::api::{NAME_HEADER, SETTING_HEADER};
use triune_kv::pb::etcdserverpb::cluster_client::ClusterClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, ResponseHeader, StatusRequest,
};
use triune_listener::HostPort;

use self::drain::Placed;
use super::client::{Channel, Target, refused};
use super::output::print_line;
use super::start_command::{NewMember, StartCommand, connectable, host_port};
use super::table::Table;
use crate::progress::{self, Unit};

#[derive(Debug, Subcommand)]
pub(super) enum MemberAction {
    /// List the members with their roles, replication lag and addresses
    List(CommonOptions),
    /// Add a member and print the command that starts it
    Add(Box<Add>),
    /// Remove a member, after its data groups have moved away; its process exits and its data is not used again
    Remove {
        #[command(flatten)]
        change: Change,
        /// Keep a member whose groups are still moving away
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
    #[command(flatten)]
    new: NewMember,
    /// Keep it a learner until `member promote`; by default it becomes a voter once it has caught up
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
    /// New address at which the other members reach it
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    peer_addr: HostPort,
}

pub(super) async fn run(action: MemberAction) -> anyhow::Result<ExitCode> {
    match action {
        MemberAction::List(common) => list(common).await,
        MemberAction::Add(add) => self::add(*add).await,
        MemberAction::Remove { change, cancel: false } => remove(change).await,
        MemberAction::Remove { change, cancel: true } => keep(change).await,
        MemberAction::Promote(change) => promote(change).await,
        MemberAction::Update(update) => self::update(update).await,
        MemberAction::Set(options) => set::run(options).await,
    }?;
    Ok(ExitCode::SUCCESS)
}

async fn list(common: CommonOptions) -> anyhow::Result<()> {
    let server = common.target.first().await?;
    let (header, members) = server.members().await?;
    let mut all_progress = all_progress(&members, &common.target).await;
    if let Some(placed) = Placed::find(&server, &common.target).await {
        members.iter().zip(&mut all_progress).for_each(|(member, it)| it.is_leaving = placed.is_leaving(member));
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

async fn add(Add { new, learner, common }: Add) -> anyhow::Result<()> {
    let NewMember { name, peer_addr, .. } = &new;
    let server = common.target.first().await?;
    let (_, before) = server.members().await?;
    if before.iter().any(|member| member.name == *name) {
        bail!(
            "the cluster already has a member named {name}; choose another name. If {name} lost its disk, start it \
             with its usual command and an empty --data-dir"
        );
    }
    let placed = Placed::find(&server, &common.target).await;
    let request = add_request(name, peer_url(peer_addr, before.first()), learner)?;
    let response = server.client().member_add(request).await.map_err(|status| server.refused(&status))?;
    let settings: Vec<_> =
        response.metadata().get_all(SETTING_HEADER).iter().filter_map(|value| value.to_str().ok()).collect();
    let start = StartCommand::new(&new, &before, &settings);
    let uses_tls = settings.iter().any(|setting| setting.starts_with("tls."));
    let answer = response.into_inner();
    let member = answer.member.unwrap_or_default();
    if common.json {
        let member = member_json(&member, None);
        return print_json(answer.header.unwrap_or_default(), &json!({ "member": member, "start": start.to_string() }));
    }
    let next = match placed {
        Some(_) => "it gets its share of the groups once it runs",
        None if learner => "it becomes a voter after `triune member promote`",
        None => "it becomes a voter once it has caught up",
    };
    print_line(&format!("member {} added; {next}. Start it with:\n\n  {start}\n", id_text(member.id)));
    if new.mq_rack.is_none() && placed.is_some_and(|placed| placed.has_zones()) {
        print_line("Other members have a zone. Add --mq-rack ZONE to this command.");
    }
    if uses_tls {
        print_line("The file paths are those of an existing member. Put the new member's own certificate there first.");
    }
    if start.insecure {
        print_line("With --insecure, anyone who can reach these addresses can read and write all data.");
    }
    Ok(())
}

async fn remove(Change { member, common }: Change) -> anyhow::Result<()> {
    let server = common.target.first().await?;
    let member = server.find(&member).await?;
    let message = format!(
        "member {} {}removed; its process exits, and its data directory can be deleted",
        id_text(member.id),
        named(&member)
    );
    if let Some(placed) = Placed::find(&server, &common.target).await {
        let (header, members) = placed.remove(&server, &common.target, &[&member]).await?;
        return common.report(Some(header), &members, &message);
    }
    let bar = progress::bar("draining", Unit::None, None).with_message(member.name.escape_debug().to_string());
    let (header, members) = server.remove(&common.target, member.id).await?;
    drop(bar);
    common.report(Some(header), &members, &message)
}

async fn keep(Change { member, common }: Change) -> anyhow::Result<()> {
    let server = common.target.first().await?;
    let member = server.find(&member).await?;
    let placed = Placed::find(&server, &common.target).await.filter(|placed| placed.is_leaving(&member));
    let placed = placed.with_context(|| format!("found no removal of {} to cancel", label(&member)))?;
    placed.keep(&server, &common.target, &member).await?;
    let (header, members) = server.members().await?;
    common.report(Some(header), &members, &format!("member {} {}stays", id_text(member.id), named(&member)))
}

async fn promote(Change { member, common }: Change) -> anyhow::Result<()> {
    let server = common.target.first().await?;
    let member = server.find(&member).await?;
    ensure!(
        Placed::find(&server, &common.target).await.is_none(),
        "a cluster with data groups chooses its voters itself"
    );
    let request = MemberPromoteRequest { id: member.id };
    let answer = server.client().member_promote(request).await.map_err(|status| server.refused(&status))?.into_inner();
    common.report(
        answer.header,
        &answer.members,
        &format!("member {} {}is now a voter", id_text(member.id), named(&member)),
    )
}

async fn update(Update { change: Change { member, common }, peer_addr }: Update) -> anyhow::Result<()> {
    let server = common.target.first().await?;
    let member = server.find(&member).await?;
    let request = MemberUpdateRequest { id: member.id, peer_ur_ls: vec![peer_url(&peer_addr, Some(&member))] };
    let answer = server.client().member_update(request).await.map_err(|status| server.refused(&status))?.into_inner();
    let message = format!("member {} {}now has the peer address {peer_addr}", id_text(member.id), named(&member));
    common.report(answer.header, &answer.members, &message)
}

fn add_request(name: &str, peer_url: String, is_learner: bool) -> anyhow::Result<tonic::Request<MemberAddRequest>> {
    let mut request = tonic::Request::new(MemberAddRequest { peer_ur_ls: vec![peer_url], is_learner });
    request.metadata_mut().insert(NAME_HEADER, name.parse()?);
    Ok(request)
}

/// Uses the scheme of an existing member.
fn peer_url(addr: &HostPort, existing: Option<&Member>) -> String {
    let parts = existing.and_then(|member| member.peer_ur_ls.first()?.split_once("://"));
    format!("{}://{addr}", parts.map_or("http", |(scheme, _)| scheme))
}

impl CommonOptions {
    fn report(&self, header: Option<ResponseHeader>, members: &[Member], message: &str) -> anyhow::Result<()> {
        if !self.json {
            print_line(message);
            return Ok(());
        }
        let members: Vec<Value> = members.iter().map(|member| member_json(member, None)).collect();
        print_json(header.unwrap_or_default(), &json!({ "members": members }))
    }
}

/// The first endpoint that can be reached.
struct Server {
    endpoint: String,
    channel: Channel,
}

impl Target {
    async fn first(&self) -> anyhow::Result<Server> {
        let mut last = anyhow::anyhow!("no endpoint given");
        for endpoint in self.endpoints() {
            match self.connect(endpoint).await {
                Ok(channel) => return Ok(Server { endpoint: endpoint.clone(), channel }),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

impl Server {
    fn client(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    fn refused(&self, status: &tonic::Status) -> anyhow::Error {
        let advice = match status.code() {
            Code::Unavailable if status.message().contains("unhealthy") => {
                "; too few voters would be running after this change. Start or remove the stopped members first"
            }
            Code::Unavailable | Code::DeadlineExceeded => {
                "; check with `triune member list` whether the change took effect before you retry"
            }
            _ => "",
        };
        anyhow::anyhow!("{:#}{advice}", refused(&self.endpoint, status))
    }

    async fn members(&self) -> anyhow::Result<(ResponseHeader, Vec<Member>)> {
        let answer = self.member_list().await?.into_inner();
        Ok((answer.header.unwrap_or_default(), answer.members))
    }

    /// Lists the members, and unlike etcd also names those that have not started.
    async fn named_members(&self) -> anyhow::Result<Vec<Member>> {
        let (metadata, MemberListResponse { mut members, .. }, _) = self.member_list().await?.into_parts();
        for (id, name) in metadata.get_all(NAME_HEADER).iter().filter_map(|value| value.to_str().ok()?.split_once('='))
        {
            members
                .iter_mut()
                .filter(|member| id.parse() == Ok(member.id))
                .for_each(|member| member.name = name.into());
        }
        Ok(members)
    }

    async fn member_list(&self) -> anyhow::Result<tonic::Response<MemberListResponse>> {
        let request = MemberListRequest { linearizable: true };
        self.client().member_list(request).await.map_err(|status| match status.code() {
            Code::Unavailable | Code::DeadlineExceeded => refused(&self.endpoint, &status),
            _ => self.refused(&status),
        })
    }

    /// Returns the members that remain.
    async fn remove(&self, target: &Target, id: u64) -> anyhow::Result<(ResponseHeader, Vec<Member>)> {
        let (own, before) = self.members().await?;
        let status = match self.client().member_remove(MemberRemoveRequest { id }).await.map(|it| it.into_inner()) {
            Ok(answer) => return Ok((answer.header.unwrap_or_default(), answer.members)),
            Err(status) => status,
        };
        // A member can learn of its own removal from a peer, and stop, before it has applied the entry and answered.
        if own.member_id == id {
            for other in before.into_iter().filter(|member| member.id != id) {
                if let Ok(other) = target.with_endpoints(other.client_ur_ls).first().await
                    && let Ok((header, members)) = other.members().await
                    && header.cluster_id == own.cluster_id
                    && members.iter().all(|member| member.id != id)
                {
                    return Ok((header, members));
                }
            }
        }
        Err(self.refused(&status))
    }

    /// Finds a member by name or ID.
    async fn find(&self, wanted: &str) -> anyhow::Result<Member> {
        pick(&self.named_members().await?, wanted).cloned()
    }
}

/// Names take precedence, because a name can look like an ID.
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
    /// `None` if the member is unreachable.
    leads: Option<bool>,
    /// It knows a leader, and is not a learner that replaces a lost disk.
    votes: bool,
    /// How many entries it has yet to apply to reach the most advanced member.
    lag: Option<u64>,
    /// Its groups are moving away.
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

/// Requests the status of all members concurrently.
async fn all_progress(members: &[Member], target: &Target) -> Vec<Progress> {
    let mut requests = JoinSet::new();
    for (at, member) in members.iter().enumerate() {
        let target = target.with_timeout(target.timeout().min(STATUS_TIMEOUT_S));
        let urls = member.client_ur_ls.clone();
        requests.spawn(async move {
            let mut status = None;
            for url in urls {
                let Ok(channel) = target.connect(&url).await else { continue };
                let answer = MaintenanceClient::new(channel).status(StatusRequest {}).await;
                status = status.or_else(|| answer.ok().map(tonic::Response::into_inner));
            }
            (at, status)
        });
    }
    let answers = requests.join_all().await;
    let top = answers.iter().filter_map(|(_, status)| status.as_ref()).map(|status| status.raft_index).max();
    let mut all_progress = vec![Progress::default(); members.len()];
    for (at, status) in answers {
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

fn named(member: &Member) -> String {
    if member.name.is_empty() { String::new() } else { format!("({}) ", member.name) }
}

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
const STATUS_TIMEOUT_S: u64 = 2;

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
