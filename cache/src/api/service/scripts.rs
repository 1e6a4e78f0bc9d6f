//! Connects a round of scripts, which has a thread of its own, to the service and the member.
//!
//! The event loop gives each round a `Host`. Through it the scripts borrow the replicated keys from the member, and
//! forward commands such as `INFO`, which only the server's thread can run.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use triune_member::MemberClient;
use triune_transport::GroupId;

use super::durable;
use super::handle::Shared;
use crate::api::server::{Clock, DurableRequest, DurableResult, Reading, ScriptHost, ServerCommand};

/// A command and its response channel. A round has at most one in flight.
pub(super) type ScriptRequest = (ServerCommand, oneshot::Sender<Vec<u8>>);

/// What a round needs from outside its thread. Its calls block that thread, and return when the service stops.
pub(super) struct Host {
    pub(super) clock: Arc<Shared>,
    pub(super) member_client: Arc<MemberClient>,
    pub(super) server_commands: mpsc::UnboundedSender<ScriptRequest>,
}

impl Clock for Host {
    fn read(&self) -> Reading {
        self.clock.read()
    }
}

impl ScriptHost for Host {
    fn durable(&mut self, group: GroupId, request: DurableRequest) -> DurableResult {
        let call = durable::call(Arc::clone(&self.member_client), group, request, 0);
        Handle::current().block_on(async {
            tokio::select! {
                result = call => result,
                () = self.server_commands.closed() => DurableResult::Unknown,
            }
        })
    }

    fn run_on_server(&mut self, command: ServerCommand) -> Vec<u8> {
        let (sender, answer) = oneshot::channel();
        let _service_ended = self.server_commands.send((command, sender));
        answer.blocking_recv().unwrap_or_default()
    }

    fn log(&mut self, level: u8, line: &str) {
        match level {
            0 | 1 => tracing::debug!(?line, "script log message"),
            2 => tracing::info!(?line, "script log message"),
            _ => tracing::warn!(?line, "script log message"),
        }
    }
}
