//! What the `member` commands do in a cluster with data groups, where a removal first moves the member's groups away.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use triune_console::{Groups, Share};
use triune_kv::pb::etcdserverpb::{Member, MemberRemoveRequest, ResponseHeader};

use super::{Server, id_text, label};
use crate::admin::api::groups::GroupsRequest;
use crate::cli::client::Target;
use crate::cli::group::add::{await_announcements, grow};
use crate::cli::group::follow::{ask, follow};

/// The state of a cluster that has data groups.
pub(super) struct Placed(Groups);

impl Placed {
    /// Also returns `None` for another server than Triune, and for a user without the role `root`.
    pub(super) async fn find(server: &Server, target: &Target) -> Option<Self> {
        let mut session = target.session_on(&server.endpoint, server.channel.clone());
        let groups = match ask(&mut session, GroupsRequest::linearizable()).await {
            Ok(groups) => groups,
            // An election must not make the cluster look as if it had none.
            Err(_) => ask(&mut session, GroupsRequest::default()).await.ok()?,
        };
        let has_data_groups = groups.data().next().is_some();
        has_data_groups.then_some(Self(groups))
    }

    /// Adds data groups until there are `total`. Returns whether there were fewer.
    ///
    /// It adds none if members are to leave: the groups would stay for good, even if the removal were then refused.
    pub(super) async fn grow(
        server: &Server,
        target: &Target,
        total: u32,
        leaving: &[&Member],
    ) -> anyhow::Result<bool> {
        let mut session = target.session_on(&server.endpoint, server.channel.clone());
        let groups = await_announcements(&mut session).await?;
        let had_fewer = groups.data().count() < total as usize;
        ensure!(
            !had_fewer || leaving.is_empty(),
            "this would add data groups and remove members; nothing was changed. Remove the members first"
        );
        grow(&mut session, groups, total).await.map(|_| had_fewer)
    }

    pub(super) fn is_leaving(&self, member: &Member) -> bool {
        share_of(&self.0, member).is_some_and(|share| share.is_leaving)
    }

    pub(super) fn has_zones(&self) -> bool {
        self.0.members.iter().any(|share| share.zone.is_some())
    }

    /// Cancels the member's removal.
    pub(super) async fn keep(&self, server: &Server, target: &Target, member: &Member) -> anyhow::Result<()> {
        let request = GroupsRequest { keep_member: Some(member.id), ..GroupsRequest::default() };
        let groups = ask(&mut target.session_on(&server.endpoint, server.channel.clone()), request).await?;
        ensure!(share_of(&groups, member).is_some(), "{} is already removed", label(member));
        Ok(())
    }

    /// Returns the members once all of `leaving` are removed. They are drained together, so that none gets the groups of
    /// another.
    pub(super) async fn remove(
        mut self,
        server: &Server,
        target: &Target,
        leaving: &[&Member],
    ) -> anyhow::Result<(ResponseHeader, Vec<Member>)> {
        let (_, members) = server.members().await?;
        // The endpoint may be a member that leaves.
        let staying = members.into_iter().filter(|member| leaving.iter().all(|it| it.id != member.id));
        let target = target.with_more_endpoints(staying.flat_map(|member| member.client_ur_ls));
        let new = Vec::from_iter(leaving.iter().filter(|member| !self.is_leaving(member)));
        for (begun, member) in new.iter().enumerate() {
            match begin(server, &target, member).await {
                Ok(groups) => self.0 = groups,
                Err(error) => {
                    // Half of the removals could leave all groups of a zone on one member.
                    for member in new.iter().take(begun) {
                        if let Err(error) = self.keep(server, &target, member).await {
                            eprintln!("warning: cannot cancel the removal of {}: {error:#}", label(member));
                        }
                    }
                    return Err(error);
                }
            }
        }
        for member in leaving.iter().filter(|member| self.is_leaving(member)) {
            let name = label(member);
            eprintln!(
                "{name} is being drained, also if you interrupt this command. To keep it, run `triune member remove \
                 {name} --cancel`."
            );
        }
        let has_ended = |groups: &Groups| leaving.iter().filter_map(|it| share_of(groups, it)).all(|it| !it.is_leaving);
        let groups = follow(&mut target.session(), "draining", self.0, has_ended).await?;
        if let Some(kept) = leaving.iter().find(|member| share_of(&groups, member).is_some()) {
            bail!("{} stays: its removal was cancelled, or too few voters would be running without it", label(kept));
        }
        // A removed member accepts connections until it has stopped, but no longer answers. Those that stay are last.
        let mut members = server.members().await;
        for endpoint in target.endpoints().iter().rev() {
            if members.is_err()
                && let Ok(channel) = target.connect(endpoint).await
            {
                members = Server { endpoint: endpoint.clone(), channel }.members().await;
            }
        }
        members.context("all changes are made, but the members cannot be listed")
    }
}

/// The call is answered only at the end of the removal. This returns as soon as the cluster has accepted it.
async fn begin(server: &Server, target: &Target, member: &Member) -> anyhow::Result<Groups> {
    let has_begun = |groups: &Groups| share_of(groups, member).is_none_or(|share| share.is_leaving);
    let look = async |session: &mut _| ask(session, GroupsRequest::linearizable()).await.ok().filter(has_begun);
    let (mut client, mut session) = (server.client(), target.session_on(&server.endpoint, server.channel.clone()));
    let accepted = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Some(groups) = look(&mut session).await {
                return groups;
            }
        }
    };
    let answer = tokio::select! {
        groups = accepted => return Ok(groups),
        answer = client.member_remove(MemberRemoveRequest { id: member.id }) => answer,
    };
    match (look(&mut target.session()).await, answer) {
        (Some(groups), _) => Ok(groups),
        (None, Err(status)) => Err(server.refused(&status)),
        (None, Ok(_)) => {
            ask(&mut target.session(), GroupsRequest::linearizable()).await.context("the member is removed")
        }
    }
}

fn share_of<'a>(groups: &'a Groups, member: &Member) -> Option<&'a Share> {
    groups.members.iter().find(|share| share.id == id_text(member.id))
}

const POLL_INTERVAL: Duration = Duration::from_millis(50);
