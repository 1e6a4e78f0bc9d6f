//! Forms a cluster, joins one, or rejoins after a disk loss, and responds to other members that do so.
//!
//! It runs before the member itself does. [`Bootstrap`] is the client side, and [`Responder`] the server side, which is
//! active for as long as the process runs. Their requests go to a peer's address, outside the links of any cluster.
//!
//! | this member | requests | and gets |
//! |---|---|---|
//! | is in `--initial-cluster`, and no cluster exists | announcements | a cluster ID, by the rules of `crate::system::bootstrap` |
//! | was added to a cluster | `Join` | the member table |
//! | is known to its cluster under a lost disk | `Replace` | the member table |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use triune_storage::{Disk, Identity, ListedMember};
use triune_transport::{ClusterId, NodeId, Transport};

use super::data_dir;
use super::end::End;
use super::settings::Settings;
use crate::api::RequestError;
use crate::handle::MemberClient;
use crate::handle::calls;
use crate::recovery::restore;
use crate::system::MemberRecord;
use crate::system::bootstrap::{
    Announcement, BootstrapState, Join, Members, NextAction, Replace, Request, RequestFrame, Response, ResponseFrame,
    announcement,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// How long a request to replace a disk counts as evidence that the disk is lost. Such requests are retried.
const LOSS_EVIDENCE: Duration = Duration::from_secs(30);
/// Announcements that can wait for processing. Further ones are dropped; their senders resend them.
const ANNOUNCEMENTS_MAX: usize = 64;

/// Serves the bootstrap requests of other members.
#[derive(Debug)]
pub(super) struct Responder {
    /// This member's saved identity.
    announcement: Mutex<Announcement>,
    /// The current member table; empty until it is known.
    members: Mutex<Vec<MemberRecord>>,
    /// Passes the announcements of other initial members to [`Bootstrap::form`].
    received: mpsc::Sender<Announcement>,
    member_client: Arc<MemberClient>,
    /// Whether this member was removed. It then knows neither the current members nor whether its cluster exists.
    is_removed: bool,
    losses: Mutex<Losses>,
}

/// The voters that have lost their data and cannot be replaced for lack of a leader.
#[derive(Debug, Default)]
struct Losses {
    /// The lost disks, each with the time of the last request to replace it.
    disks: BTreeMap<u64, Instant>,
    /// When a lost majority was last logged.
    logged: Option<Instant>,
}

impl Responder {
    /// Returns a responder, and the channel of the announcements that it receives before this member is formed.
    pub(super) fn new(
        identity: &Identity,
        member_client: Arc<MemberClient>,
    ) -> (Arc<Self>, mpsc::Receiver<Announcement>) {
        let (received, announcements) = mpsc::channel(ANNOUNCEMENTS_MAX);
        let responder = Self {
            announcement: Mutex::new(announcement(identity)),
            members: Mutex::default(),
            received,
            member_client,
            is_removed: identity.removed,
            losses: Mutex::default(),
        };
        (Arc::new(responder), announcements)
    }

    /// Announces `identity` from now on. It must be durable.
    pub(super) fn announce(&self, identity: &Identity) {
        *self.announcement.lock() = announcement(identity);
    }

    pub(super) fn set_members(&self, members: &[MemberRecord]) {
        *self.members.lock() = members.to_vec();
    }

    /// Serves requests until the transport shuts down. The transport limits how many run concurrently.
    pub(super) async fn serve(self: Arc<Self>, transport: Arc<dyn Transport>) {
        let mut answers = JoinSet::new();
        while let Some(pending) = transport.recv_exchange().await {
            // Reap the finished handlers.
            while answers.try_join_next().is_some() {}
            let responder = Arc::clone(&self);
            answers.spawn(async move {
                let Ok(frame) = RequestFrame::decode(pending.request.clone()) else {
                    tracing::warn!(from = %pending.from, "cannot decode a bootstrap request");
                    return;
                };
                let response = responder.respond(frame.request).await;
                pending.reply(Bytes::from(ResponseFrame { response: Some(response) }.encode_to_vec()));
            });
        }
    }

    async fn respond(&self, request: Option<Request>) -> Response {
        match request {
            _ if self.is_removed => Response::Retry("this member was removed from its cluster".to_owned()),
            Some(Request::Announcement(remote)) => self.answer_announcement(remote),
            Some(Request::Replace(request)) => self.answer_replace(request).await,
            Some(Request::Join(request)) => self.answer_join(request).await,
            Some(Request::Standby(())) => Response::Retry("it is not a standby".to_owned()),
            None => Response::Retry("this version does not support the request".to_owned()),
        }
    }

    /// Returns this member's announcement. Once it has formed, that lists the current members instead of the initial
    /// members.
    fn answer_announcement(&self, remote: Announcement) -> Response {
        let mut announcement = self.announcement.lock().clone();
        if announcement.formed {
            let members = self.members.lock();
            if !members.is_empty() {
                announcement.listed =
                    members.iter().map(|m| ListedMember { name: m.name.clone(), disk: m.disk }).collect();
                announcement.listed.sort();
                announcement.awaited =
                    members.iter().filter(|m| !m.is_started()).map(|m| m.peer_addr.clone()).collect();
            }
            if announcement.listed.is_empty() {
                return Response::Retry("this member is rejoining and has no member table yet".to_owned());
            }
        } else if !remote.formed {
            // Only announcements of unformed members are passed on. A formed sender may be left over from an old
            // cluster, so this member trusts the report of a cluster only from an address that it polls.
            let _full = self.received.try_send(remote);
        }
        Response::Announcement(announcement)
    }

    /// The ID of this member's cluster, or `None` until it belongs to one.
    fn cluster(&self) -> Option<u64> {
        let announcement = self.announcement.lock();
        announcement.formed.then_some(announcement.cluster)
    }

    async fn answer_replace(&self, request: Replace) -> Response {
        let cluster = request.cluster;
        if self.cluster() != Some(cluster) {
            return Response::Retry(format!("this member does not belong to cluster {:x}", request.cluster));
        }
        let Replace { name, disk, peer_addr, .. } = request;
        let call = calls::replace_disk(name.clone(), NodeId(disk), peer_addr);
        match self.member_client.call(call).timeout(REQUEST_TIMEOUT).await {
            Ok((_, members)) => Response::Members(Members { members, cluster }),
            Err(error) => match error.rejection {
                permanent @ (RequestError::MemberNotFound | RequestError::DiskIsGone) => {
                    Response::Denied(permanent.to_string())
                }
                rejection @ RequestError::StillHere { .. } => Response::Retry(rejection.to_string()),
                rejection => Response::Retry(self.record_loss(&name, disk).unwrap_or_else(|| rejection.to_string())),
            },
        }
    }

    /// Records that the voter `name` has lost its data, and runs on the new disk `disk`. If the voters that remain are
    /// not a majority, no leader can replace it. The result is then the advice for the operator.
    fn record_loss(&self, name: &str, disk: u64) -> Option<String> {
        let voters = self.voters();
        let old = voters.iter().find(|voter| voter.name == name && voter.disk != disk)?.disk;
        let mut losses = self.losses.lock();
        losses.disks.retain(|_, at| at.elapsed() < LOSS_EVIDENCE);
        losses.disks.insert(old, Instant::now());
        let lost = voters.iter().filter(|voter| losses.disks.contains_key(&voter.disk));
        let lost = Vec::from_iter(lost.map(|voter| voter.name.as_str()));
        if 2 * lost.len() < voters.len() {
            return None;
        }
        let advice = format!(
            "the majority is lost: of {} voters, {} started without data. Start them with their own data \
             directories. If those are gone, stop a member that has its data and run `triune recover` there",
            voters.len(),
            lost.join(" and ")
        );
        if losses.logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            losses.logged = Some(Instant::now());
            tracing::error!("{advice}");
        }
        Some(advice)
    }

    /// The voters of the member table. Before the first table, these are the initial members.
    fn voters(&self) -> Vec<ListedMember> {
        let members = self.members.lock().clone();
        if members.is_empty() {
            return self.announcement.lock().listed.clone();
        }
        let voters = members.into_iter().filter(|member| !member.learner);
        voters.map(|member| ListedMember { name: member.name, disk: member.disk }).collect()
    }

    async fn answer_join(&self, request: Join) -> Response {
        let Some(cluster) = self.cluster() else {
            return Response::Retry("this member has not joined a cluster yet".to_owned());
        };
        let call = calls::join(request.name, NodeId(request.disk), request.peer_addr);
        match self.member_client.call(call).timeout(REQUEST_TIMEOUT).await {
            Ok((_, members)) => Response::Members(Members { members, cluster }),
            Err(error) => match error.rejection {
                permanent @ (RequestError::NotAdded
                | RequestError::DiskIsGone
                | RequestError::MemberExists
                | RequestError::BadPeerUrl) => Response::Denied(permanent.to_string()),
                rejection => Response::Retry(rejection.to_string()),
            },
        }
    }
}

/// Brings this member into a cluster.
pub(super) struct Bootstrap<'a> {
    pub(super) settings: &'a Settings,
    pub(super) transport: &'a Arc<dyn Transport>,
    pub(super) disk: &'a Arc<dyn Disk>,
    pub(super) responder: &'a Responder,
    pub(super) stop: watch::Receiver<bool>,
}

/// The result of a bootstrap: this member belongs to a cluster.
pub(super) struct Formed {
    pub(super) identity: Identity,
    /// The member table after a join or rejoin. Empty after bootstrap, when the identity lists the members.
    pub(super) members: Vec<MemberRecord>,
}

impl Bootstrap<'_> {
    /// Forms the cluster, or joins it if it already exists.
    pub(super) async fn form(
        &self,
        mut identity: Identity,
        received: &mut mpsc::Receiver<Announcement>,
    ) -> Result<Formed, End> {
        let names = self.settings.initial_cluster.iter().map(|(name, _)| name.clone());
        // `replaces` is the ID of an earlier disk whose data was moved aside in this directory, or 0.
        let lost_data = identity.replaces != 0;
        if lost_data && self.peers(&identity).is_empty() {
            return Err(End::rejected(format!(
                "the data in this directory was moved aside; list the other members with --initial-cluster or --join \
                 so that {} can rejoin",
                identity.name
            )));
        }
        let mut state = BootstrapState::new(identity.clone(), names);
        // `outsiders` are the peers that are not initial members, such as the addresses in `--join`. Each may belong to
        // a cluster until it reports that it does not.
        let is_initial_member = |label: &String| self.settings.initial_cluster.iter().any(|(name, _)| name == label);
        let outsiders =
            self.peers(&identity).into_iter().map(|(label, _)| label).filter(|label| !is_initial_member(label));
        let outsiders: BTreeSet<String> = outsiders.collect();
        let mut may_have_cluster = outsiders.clone();

        let mut pending = JoinSet::<(String, anyhow::Result<Response>)>::new();
        let mut errors = BTreeMap::new();
        let mut in_flight = BTreeSet::new();
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut logged = Instant::now();
        let mut stop = self.stop.clone();
        loop {
            let action = match state.next_action() {
                // Saving the list rules out joining, so every address that may have a cluster must respond first.
                NextAction::Save(next) if !next.formed && !may_have_cluster.is_empty() => {
                    NextAction::Wait { missing: may_have_cluster.iter().cloned().collect() }
                }
                action => action,
            };
            match action {
                // This member had data, so its cluster exists. It must not save a list for a new one, and keeps polling
                // instead.
                NextAction::Save(next) if lost_data && !next.formed => {}
                NextAction::Save(next) => {
                    next.save(&**self.disk).map_err(|error| End::Poisoned(error.to_string()))?;
                    state.saved(next.clone());
                    self.responder.announce(&next);
                    identity = next;
                    continue;
                }
                NextAction::Formed(identity) => {
                    tracing::info!(cluster = %ClusterId(identity.cluster), "cluster formed");
                    return Ok(Formed { identity, members: Vec::new() });
                }
                NextAction::Join => return self.join(identity).await,
                NextAction::Wait { missing } if logged.elapsed() >= LOG_INTERVAL => {
                    logged = Instant::now();
                    let missing = missing.join(", ");
                    tracing::info!(missing, ?errors, "waiting for all members before forming the cluster");
                }
                NextAction::Wait { .. } => {}
            }
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return Err(End::Stopped),
                Some(remote) = received.recv() => {
                    // An unrelated process must not stop this member. Only responses from listed addresses are fatal.
                    if let Err(error) = state.receive(remote) {
                        tracing::warn!(%error, "another member has a conflicting configuration");
                    }
                }
                Some(answer) = pending.join_next(), if !pending.is_empty() => {
                    let Ok((name, response)) = answer else { continue };
                    in_flight.remove(&name);
                    if let Err(error) = &response {
                        errors.insert(name.clone(), format!("{error:#}"));
                    } else {
                        errors.remove(&name);
                    }
                    let Ok(Response::Announcement(remote)) = response else { continue };
                    // An outsider takes no part in bootstrap, unless it reports a cluster. One that has saved a list of
                    // initial members may be about to form one, so it must respond again.
                    if remote.formed || !outsiders.contains(&name) {
                        state.receive(remote).map_err(End::rejected)?;
                    } else if remote.listed.is_empty() {
                        may_have_cluster.remove(&name);
                    }
                }
                _ = ticks.tick() => {
                    for (name, addr) in self.peers(&identity) {
                        if in_flight.insert(name.clone()) {
                            let request = frame(Request::Announcement(state.announcement()));
                            let transport = Arc::clone(self.transport);
                            pending.spawn(async move { (name, send(&addr, &*transport, request).await) });
                        }
                    }
                }
            }
        }
    }

    /// Returns the exit reason for a member whose directory records its removal. Its data stays in place unless the
    /// cluster waits for a member at its address, so that a forgotten process cannot take the place of a newer member
    /// with its name.
    pub(super) async fn after_removal(&self, identity: &Identity) -> End {
        let name = &identity.name;
        let dir = self.settings.data_dir.display();
        let is_taken = |member: &ListedMember| member.disk != 0 && member.name == *name;
        for (_, addr) in self.peers(identity) {
            let answer = send(&addr, &**self.transport, frame(Request::Announcement(announcement(identity)))).await;
            if let Ok(Response::Announcement(Announcement { listed, awaited, .. })) = answer
                && awaited.contains(&self.settings.peer_addr)
                && !listed.iter().any(is_taken)
            {
                return End::AddedAgain;
            }
        }
        End::NotAMember(format!(
            "{name} was removed from its cluster, so it cannot start with the data in {dir}. To add it again, run \
             `triune member add {name}` with its peer address, and start it with --join or --initial-cluster"
        ))
    }

    /// Joins the cluster that this member was added to, or that knows it under a lost disk. Retries until a peer
    /// accepts or denies it.
    pub(super) async fn join(&self, identity: Identity) -> Result<Formed, End> {
        restore::forbid_joining(&**self.disk)?;
        let name = &identity.name;
        tracing::info!(member = name, disk = %format_args!("{:x}", identity.disk), "joining a cluster");
        let mut logged = None::<Instant>;
        let mut stop = self.stop.clone();
        let mut ticks = interval(POLL_INTERVAL * 2);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut missing = Vec::new();
            for (peer, addr) in self.peers(&identity) {
                let answer = tokio::select! {
                    _ = stop.wait_for(|stop| *stop) => return Err(End::Stopped),
                    answer = self.request_join(&identity, &addr) => answer,
                };
                match answer {
                    JoinOutcome::Accepted { cluster, members } => return self.accepted(identity, cluster, members),
                    // The cluster accepted this disk in an earlier run, and removed it before it had received the
                    // member table.
                    JoinOutcome::Denied(reason)
                        if identity.formed && parse_denial(&reason) == Some(RequestError::DiskIsGone) =>
                    {
                        data_dir::mark_removed(&**self.disk).map_err(End::rejected)?;
                        return Err(self.after_removal(&identity).await);
                    }
                    JoinOutcome::Denied(reason) => {
                        let text = format!("{peer} rejected the request of {name} to join: {reason}");
                        return Err(match parse_denial(&reason) {
                            Some(RequestError::NotAdded | RequestError::MemberNotFound) => End::NotAMember(text),
                            _ => End::rejected(text),
                        });
                    }
                    JoinOutcome::Retry(reason) => missing.push(format!("{peer} ({reason})")),
                }
            }
            if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                logged = Some(Instant::now());
                tracing::info!(missing = missing.join(", "), "cannot join the cluster yet; retrying");
            }
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return Err(End::Stopped),
                _ = ticks.tick() => {}
            }
        }
    }

    /// Fetches the announcement of the member at `addr`, and then requests to join its cluster.
    async fn request_join(&self, identity: &Identity, addr: &str) -> JoinOutcome {
        let remote = match send(addr, &**self.transport, frame(Request::Announcement(announcement(identity)))).await {
            Ok(Response::Announcement(remote)) if remote.formed => remote,
            Ok(Response::Announcement(_)) => return JoinOutcome::Retry("it has not joined a cluster yet".to_owned()),
            Ok(Response::Retry(reason)) => return JoinOutcome::Retry(reason),
            Ok(_) => return JoinOutcome::Retry("unexpected response".to_owned()),
            Err(error) => return JoinOutcome::Retry(format!("{error:#}")),
        };
        if remote.has_other_stores(identity) {
            return JoinOutcome::Denied("the cluster has different stores than this member".into());
        }
        if remote.protocols != identity.protocols {
            return JoinOutcome::Denied(format!("the cluster uses {0}; start with --protocol {0}", remote.protocols));
        }

        let name = identity.name.clone();
        let disk = identity.disk;
        let peer_addr = self.settings.peer_addr.clone();
        // An added member has disk 0 until it joins.
        let has_other_disk = |member: &ListedMember| member.name == name && member.disk != 0 && member.disk != disk;
        let request = if identity.formed {
            // This disk was accepted before a restart, and needs only the member table. Repeating `Replace` returns
            // that, and only from the same cluster.
            Request::Replace(Replace { name, disk, peer_addr, cluster: identity.cluster })
        } else if remote.listed.iter().any(has_other_disk) {
            // The cluster knows this member under another disk ID, so the member has lost its data.
            Request::Replace(Replace { name, disk, peer_addr, cluster: remote.cluster })
        } else {
            Request::Join(Join { name, disk, peer_addr })
        };
        match send(addr, &**self.transport, frame(request)).await {
            Ok(Response::Members(Members { members, cluster })) => JoinOutcome::Accepted { cluster, members },
            Ok(Response::Denied(reason)) => JoinOutcome::Denied(reason),
            Ok(Response::Retry(reason)) => JoinOutcome::Retry(reason),
            Ok(Response::Announcement(_)) => JoinOutcome::Retry("unexpected response".to_owned()),
            Err(error) => JoinOutcome::Retry(format!("{error:#}")),
        }
    }

    /// Saves that the cluster has accepted this disk, and only then announces it.
    fn accepted(&self, identity: Identity, cluster: u64, members: Vec<MemberRecord>) -> Result<Formed, End> {
        let others = members.iter().filter(|member| member.name != identity.name);
        let peers = others.map(|member| member.peer_addr.clone()).filter(|addr| !addr.is_empty()).collect();
        let identity = Identity { cluster, formed: true, peers, ..identity };
        identity.save(&**self.disk).map_err(|error| End::Poisoned(error.to_string()))?;
        tracing::info!(cluster = %ClusterId(cluster), "joined the cluster as a learner");
        if members.iter().any(|member| member.name == identity.name && member.disk != identity.disk) {
            tracing::warn!("this member has lost its data; it votes again when it has copied the data of the others");
        }
        self.responder.announce(&identity);
        self.responder.set_members(&members);
        Ok(Formed { identity, members })
    }

    /// The peers to contact, as (label, address): from `--initial-cluster`, `--join` and earlier runs.
    fn peers(&self, identity: &Identity) -> Vec<(String, String)> {
        let own = &self.settings.name;
        let listed = self.settings.initial_cluster.clone().into_iter().filter(|(name, _)| name != own);
        let named = self.settings.join.iter().chain(&identity.peers).cloned();
        let mut peers: Vec<(String, String)> = listed.collect();
        for addr in named {
            if addr != self.settings.peer_addr && peers.iter().all(|(_, known)| *known != addr) {
                peers.push((addr.clone(), addr));
            }
        }
        peers
    }
}

/// The result of one attempt to join.
enum JoinOutcome {
    Accepted {
        cluster: u64,
        members: Vec<MemberRecord>,
    },
    /// A permanent failure.
    Denied(String),
    /// A temporary failure.
    Retry(String),
}

fn frame(request: Request) -> Bytes {
    RequestFrame { request: Some(request) }.encode_to_vec().into()
}

async fn send(addr: &str, transport: &dyn Transport, request: Bytes) -> anyhow::Result<Response> {
    let answer = transport.exchange(addr, request, REQUEST_TIMEOUT + REQUEST_TIMEOUT / 2).await?;
    let response = ResponseFrame::decode(answer)?.response;
    response.ok_or_else(|| anyhow::anyhow!("this version does not support the response"))
}

/// Recognizes the denials that a joining member acts on. The released wire format carries only their text.
fn parse_denial(reason: &str) -> Option<RequestError> {
    let known = [RequestError::DiskIsGone, RequestError::NotAdded, RequestError::MemberNotFound];
    known.into_iter().find(|error| error.to_string() == reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Header, Output, Request as MemberRequest};
    use crate::handle::{Port, PortError};

    /// A member that fails every call with this error.
    struct Rejects(std::sync::Weak<MemberClient>, RequestError);

    impl Port for Rejects {
        fn request(&self, request: MemberRequest) -> Result<(), PortError> {
            if let (MemberRequest::Call { id, .. }, Some(member_client)) = (request, self.0.upgrade()) {
                let result = Err(self.1.clone());
                assert!(
                    member_client
                        .deliver(Output::Reply { id, header: Header::default(), result, timeline: Default::default() })
                        .is_none()
                );
            }
            Ok(())
        }

        fn request_wait(&self, request: MemberRequest) -> Result<(), PortError> {
            self.request(request)
        }
    }

    async fn response(error: RequestError, request: Request) -> Response {
        let member_client = Arc::new(MemberClient::default());
        member_client.connect(Box::new(Rejects(Arc::downgrade(&member_client), error)));
        let identity = Identity { cluster: 7, formed: true, name: "m0".to_owned(), disk: 1, ..Identity::default() };
        let (responder, _announcements) = Responder::new(&identity, member_client);
        responder.respond(Some(request)).await
    }

    #[tokio::test(start_paused = true)]
    async fn the_majority_is_lost_only_while_half_of_the_voters_ask_for_a_replacement() {
        let (responder, _announcements) = Responder::new(&Identity::blank("m1", 1), Arc::default());
        let record = |disk| MemberRecord { name: format!("m{disk}"), disk, learner: disk == 4, ..Default::default() };
        responder.set_members(&[1, 2, 3, 4].map(record));
        for (name, disk) in [("m2", 20), ("m2", 21), ("m4", 40), ("m3", 3), ("m9", 90)] {
            assert_eq!(responder.record_loss(name, disk), None, "{name}");
        }
        assert!(responder.record_loss("m3", 30).unwrap().contains("m2 and m3"));
        tokio::time::advance(LOSS_EVIDENCE).await;
        assert_eq!(responder.record_loss("m3", 30), None);
    }

    #[tokio::test]
    async fn a_lost_majority_is_named_before_the_first_member_table() {
        let listed = [1, 2, 3].map(|disk| ListedMember { name: format!("m{disk}"), disk }).to_vec();
        let identity = Identity { listed, formed: true, ..Identity::blank("m1", 1) };
        let (responder, _announcements) = Responder::new(&identity, Arc::default());
        assert_eq!(responder.record_loss("m2", 20), None);
        assert!(responder.record_loss("m3", 30).unwrap().contains("of 3 voters, m2 and m3"));
    }

    #[tokio::test]
    async fn permanent_rejections_are_denied_and_others_are_retried() {
        let replace = || {
            let (name, peer_addr) = ("m2".to_owned(), "h:1".to_owned());
            Request::Replace(Replace { name, disk: 30, peer_addr, cluster: 7 })
        };
        let join = || Request::Join(Join { name: "m2".to_owned(), disk: 30, peer_addr: "h:1".to_owned() });
        for permanent in [RequestError::MemberNotFound, RequestError::DiskIsGone] {
            assert_eq!(response(permanent.clone(), replace()).await, Response::Denied(permanent.to_string()));
        }
        for permanent in [RequestError::NotAdded, RequestError::DiskIsGone, RequestError::MemberExists] {
            assert_eq!(response(permanent.clone(), join()).await, Response::Denied(permanent.to_string()));
        }
        for later in [RequestError::NoLeader, RequestError::TimedOut, RequestError::Unhealthy, RequestError::Busy] {
            assert_eq!(response(later.clone(), replace()).await, Response::Retry(later.to_string()));
            assert_eq!(response(later.clone(), join()).await, Response::Retry(later.to_string()));
        }
    }

    #[test]
    fn the_denial_of_a_removed_disk_keeps_its_released_text() {
        let released = "this disk was removed from the cluster: start with an empty data directory";
        assert_eq!(RequestError::DiskIsGone.to_string(), released);
    }
}
