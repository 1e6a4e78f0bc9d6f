//! What the `member` commands do in a cluster with data groups. There, a removal first drains the member: its groups
//! move to others, which can take hours. etcd's API cannot show that, so these steps use the admin API.
//!
//! ```text
//! POST /api/members/remove ─ accepted: the member is leaving ─ poll ─┬─ it is no longer listed: removed
//!                                                                    └─ it is listed, but not leaving: cancelled
//! ```

use anyhow::{Context as _, bail, ensure};
use triune_console::{Groups, MemberLoad};
use triune_kv::pb::etcdserverpb::Member;

use super::{MemberList, Server, id_text, label, list_without};
use crate::admin::api::types::{Removal, SelectMember, path};
use crate::cli::admin::{AdminClient, locate};
use crate::cli::client::Target;
use crate::cli::group::add::grow;
use crate::cli::group::follow::follow_with;

/// A client of the admin API, for a cluster that has data groups. It reads and changes their placement.
pub(super) struct PlacementClient {
    admin: AdminClient,
    /// The latest state that the cluster has reported.
    groups: Groups,
}

impl PlacementClient {
    /// Returns `None` if the cluster has no data groups, or is not Triune. Only a cluster with data groups needs its
    /// admin port for this.
    pub(super) async fn find(server: &Server, target: &Target) -> anyhow::Result<Option<Self>> {
        // The server speaks gRPC. If it does not speak HTTP/1 as well, it is not Triune.
        let location = locate(target, &server.endpoint).await.unwrap_or(None);
        if !location.is_some_and(|location| location.has_data_groups) {
            return Ok(None);
        }
        let mut admin = AdminClient::new(target);
        let groups = match admin.get(path::GROUPS_LINEARIZABLE).await {
            Ok(groups) => groups,
            // During an election, the member's own view is good enough.
            Err(_) => admin.get(path::GROUPS).await?,
        };
        Ok(Some(Self { admin, groups }))
    }

    /// Adds data groups until there are `total`. Returns whether there were fewer.
    ///
    /// None is added if members are to leave: the groups would stay permanently, even if the removal were then
    /// rejected.
    pub(super) async fn grow(target: &Target, total: u32, leaving: &[&Member]) -> anyhow::Result<bool> {
        let mut admin = AdminClient::new(target);
        let groups: Groups = admin.get(path::GROUPS_LINEARIZABLE).await?;
        let had_fewer = groups.data().count() < total as usize;
        ensure!(
            !had_fewer || leaving.is_empty(),
            "this would add data groups and remove members; nothing was changed. Remove the members first"
        );
        grow(&mut admin, groups, total).await?;
        Ok(had_fewer)
    }

    pub(super) fn is_leaving(&self, member: &Member) -> bool {
        load_of(&self.groups, member).is_some_and(|share| share.is_leaving)
    }

    pub(super) fn has_zones(&self) -> bool {
        self.groups.members.iter().any(|share| share.zone.is_some())
    }

    /// Cancels the member's removal.
    pub(super) async fn cancel_removal(&mut self, member: &Member) -> anyhow::Result<()> {
        self.groups = self.admin.post(path::MEMBERS_CANCEL_REMOVAL, &select(member)).await?;
        ensure!(load_of(&self.groups, member).is_some(), "{} is already removed", label(member));
        Ok(())
    }

    /// Returns the members once all of `leaving` are removed. They are drained together, so that none gets the groups of
    /// another.
    pub(super) async fn remove(
        mut self,
        server: &Server,
        target: &Target,
        leaving: &[&Member],
    ) -> anyhow::Result<MemberList> {
        let before = server.members().await?;
        if leaving.is_empty() {
            return Ok(before);
        }
        // An endpoint may be a member that leaves, so the members that stay are polled too.
        let staying = before.members.iter().filter(|member| leaving.iter().all(|it| it.id != member.id));
        let urls = staying.flat_map(|member| member.client_ur_ls.iter());
        let target = target.with_endpoints(target.endpoints().iter().chain(urls).cloned().collect());
        self.admin = AdminClient::new(&target);

        self.begin_all(leaving).await?;
        for name in leaving.iter().filter(|member| self.is_leaving(member)).map(|member| label(member)) {
            eprintln!(
                "{name} is being drained, even if you interrupt this command. To keep it, run `triune member remove \
                 {name} --cancel`."
            );
        }

        let poll = async || match self.admin.get(path::GROUPS_LINEARIZABLE).await {
            Ok(groups) => Ok(groups),
            // The only admin port within reach may have been that of a removed member. If the etcd ports no longer list
            // the leaving members, an empty `Groups` ends the wait, because it lists none of them.
            Err(_) if list_without(&target, &before, leaving).await.is_some() => Ok(Groups::default()),
            Err(error) => Err(error),
        };
        let has_ended = |groups: &Groups| leaving.iter().filter_map(|it| load_of(groups, it)).all(|it| !it.is_leaving);
        let groups = follow_with(poll, "draining", self.groups, has_ended).await?;
        if let Some(kept) = leaving.iter().find(|member| load_of(&groups, member).is_some()) {
            bail!(
                "{} was not removed: its removal was cancelled, or too few voters would be running without it",
                label(kept)
            );
        }
        let after = super::wait_until_removed(&target, &before, leaving).await;
        after.context("all changes were applied, but the members cannot be listed")
    }

    /// Begins all removals or none. Half of them could leave all groups of a zone on one member.
    async fn begin_all(&mut self, leaving: &[&Member]) -> anyhow::Result<()> {
        let mut begun: Vec<&Member> = Vec::new();
        for member in leaving {
            if self.is_leaving(member) {
                continue;
            }
            // A request that fails may still have begun the removal, so that one is cancelled too.
            begun.push(member);
            if let Err(error) = self.begin(member).await {
                for member in begun {
                    if let Err(error) = self.cancel_removal(member).await {
                        eprintln!("warning: cannot cancel the removal of {}: {error:#}", label(member));
                    }
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns as soon as the cluster has accepted the removal, and records that in `groups`.
    async fn begin(&mut self, member: &Member) -> anyhow::Result<()> {
        let removal: Removal = self.admin.post(path::MEMBERS_REMOVE, &select(member)).await?;
        if removal.is_removed {
            self.groups.members.retain(|share| share.id != removal.id);
        } else if let Some(share) = self.groups.members.iter_mut().find(|share| share.id == removal.id) {
            share.is_leaving = true;
        } else {
            self.groups.members.push(MemberLoad { id: removal.id, is_leaving: true, ..MemberLoad::default() });
        }
        Ok(())
    }
}

fn select(member: &Member) -> SelectMember {
    SelectMember { member: format!("0x{}", id_text(member.id)) }
}

fn load_of<'a>(groups: &'a Groups, member: &Member) -> Option<&'a MemberLoad> {
    groups.members.iter().find(|share| share.id == id_text(member.id))
}
