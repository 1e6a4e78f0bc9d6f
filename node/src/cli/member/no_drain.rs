//! Stands in for `drain.rs` in a binary that lacks a store. Such a binary has no admin API and knows nothing of data
//! groups (replicated logs that only some members store), so `find` never yields a value, and the methods cannot be
//! reached.

use triune_kv::pb::etcdserverpb::Member;

use super::{MemberList, Server, Target};

pub(super) enum PlacementClient {}

impl PlacementClient {
    pub(super) async fn find(_: &Server, _: &Target) -> anyhow::Result<Option<Self>> {
        Ok(None)
    }

    pub(super) async fn grow(_: &Target, _: u32, _: &[&Member]) -> anyhow::Result<bool> {
        anyhow::bail!("--data-groups needs a binary with all three stores")
    }

    pub(super) const fn is_leaving(&self, _: &Member) -> bool {
        match *self {}
    }

    pub(super) const fn has_zones(&self) -> bool {
        match *self {}
    }

    pub(super) async fn keep(&mut self, _: &Member) -> anyhow::Result<()> {
        match *self {}
    }

    pub(super) async fn remove(self, _: &Server, _: &Target, _: &[&Member]) -> anyhow::Result<MemberList> {
        match self {}
    }
}
