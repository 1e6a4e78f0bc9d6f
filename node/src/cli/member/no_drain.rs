//! Stands in for `drain.rs` in a binary that lacks a store. Such a binary knows nothing of data groups.

use triune_kv::pb::etcdserverpb::{Member, ResponseHeader};

use super::{Server, Target};

pub(super) enum Placed {}

impl Placed {
    pub(super) async fn find(_: &Server, _: &Target) -> Option<Self> {
        None
    }

    pub(super) async fn grow(_: &Server, _: &Target, _: u32, _: &[&Member]) -> anyhow::Result<bool> {
        anyhow::bail!("--data-groups needs a binary with all three stores")
    }

    pub(super) const fn is_leaving(&self, _: &Member) -> bool {
        match *self {}
    }

    pub(super) const fn has_zones(&self) -> bool {
        match *self {}
    }

    pub(super) async fn keep(&self, _: &Server, _: &Target, _: &Member) -> anyhow::Result<()> {
        match *self {}
    }

    pub(super) async fn remove(
        self,
        _: &Server,
        _: &Target,
        _: &[&Member],
    ) -> anyhow::Result<(ResponseHeader, Vec<Member>)> {
        match self {}
    }
}
