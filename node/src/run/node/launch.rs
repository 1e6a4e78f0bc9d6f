//! One run of a member, for the binary and for an application alike.
//!
//! ```text
//! preflight ─ Node::open: standby, assembly ─ Node::run: form or join, serve ─ unusable data is moved aside ─ End
//! ```

use tokio::sync::watch;
use triune_member::host::{End, Settings, retire};
use triune_transport::ClusterId;

use super::Node;
use crate::config::Resolved;
use crate::run::assembly::{Assembled, Plan, assemble};
use crate::run::{dev_marker, standby};

impl Node {
    /// Assembles the member. A standby first follows its archive until it is promoted.
    pub(in crate::run) async fn open(plan: &Plan, stop: &watch::Receiver<bool>) -> Result<Assembled, End> {
        standby::follow_until_promoted(plan, stop).await?;
        assemble(plan, stop).await.map_err(|end| retire_if_unusable(&plan.member, end))
    }

    /// Runs the member until `stop` or a fatal error. Calls `ready` once, when the member starts serving.
    pub(in crate::run) async fn run(
        member: Assembled,
        stop: watch::Receiver<bool>,
        ready: impl FnOnce(ClusterId) + Send + 'static,
    ) -> End {
        let settings = member.host.settings().clone();
        let end = member.host.run(&*member.network, stop, ready).await;
        retire_if_unusable(&settings, end)
    }
}

/// Rejects a directory of `triune dev`, and warns if peers are sent to an address on which the member does not listen.
pub(in crate::run) fn preflight(config: &Resolved) -> anyhow::Result<()> {
    dev_marker::reject_marked(&config.node.data_dir)?;
    // Debian and Ubuntu map a machine's own name to 127.0.1.1, which would otherwise look like a network failure.
    let port = config.peer_port();
    if port.addr.ip().is_loopback() && !port.advertise.is_loopback() {
        tracing::warn!(
            addr = %port.addr, advertise = %port.advertise,
            "listening for peers on loopback, where other machines cannot connect; check --peer-addr and /etc/hosts"
        );
    }
    Ok(())
}

/// Whether the member has moved data aside, which its next start fetches from the other members.
pub(in crate::run) const fn needs_restart(end: &End) -> bool {
    matches!(end, End::CorruptState(..) | End::Corrupt(_) | End::AddedAgain)
}

fn retire_if_unusable(settings: &Settings, end: End) -> End {
    match &end {
        End::Corrupt(reason) => {
            tracing::error!(reason, "the data is corrupt; this member stops voting until it is restored");
        }
        // The member was removed, and has been added again. It must join without its old data.
        End::AddedAgain => {}
        _ => return end,
    }
    match retire(settings) {
        Ok(()) => end,
        Err(error) => End::rejected(anyhow::Error::new(error).context("cannot move the old data aside")),
    }
}
