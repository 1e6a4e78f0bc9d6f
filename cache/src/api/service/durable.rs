//! Executes [`Effect::Durable`](crate::api::server::Effect::Durable): sends a request to the member.
//!
//! The event loop and the script threads both use it.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use triune_member::MemberClient;
use triune_transport::GroupId;

use crate::api::hosting::DurableCall;
use crate::api::server::{DurableRequest, DurableResult};

/// Calls the member until the request has its result. A read can turn out to need the log, and then takes two calls.
///
/// `connections` is the number of this member's connections that wait for the result.
pub(super) async fn call(
    member_client: Arc<MemberClient>,
    group: GroupId,
    request: DurableRequest,
    connections: usize,
) -> DurableResult {
    // Keys expire by the cluster's clock, which a member that has just started may not know yet.
    let is_known = member_client.clock.known().is_some();
    let (mut durable, mut call) = DurableCall::new(group, request, member_client.clock.now().log_ms, is_known);
    if connections == 1 {
        durable.set_unshared();
    }
    loop {
        let result = member_client.call(call).wait_policy(durable.wait).await;
        call = match durable.answered(result.map(|(_, reply)| reply).map_err(|error| error.rejection)) {
            Continue(next) => next,
            Break(result) => return result,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use triune_member::api::{Pacing, Request};
    use triune_member::{Port, PortError};

    use super::*;
    use crate::Batch;
    use crate::api::clients::group_commit::BATCH_BYTES_MAX;
    use crate::messages::FIRST_GROUP;

    /// A member that reports the pacing of each call, and rejects it.
    struct PacingProbe(mpsc::Sender<Pacing>);

    impl Port for PacingProbe {
        fn request(&self, request: Request) -> Result<(), PortError> {
            if let Request::Call { wait, .. } = request {
                self.0.send(wait.pacing).unwrap();
            }
            Err(PortError::Stopped)
        }

        fn request_wait(&self, request: Request) -> Result<(), PortError> {
            self.request(request)
        }
    }

    #[tokio::test]
    async fn a_short_batch_waits_for_a_slow_state_file_only_if_one_connection_has_sent_it() {
        let (sender, pacings) = mpsc::channel();
        let member_client = Arc::new(MemberClient::default());
        member_client.connect(Box::new(PacingProbe(sender)));
        for (bytes, connections, expected) in [
            (BATCH_BYTES_MAX, 1, Pacing::IfCongested),
            (BATCH_BYTES_MAX, 2, Pacing::Never),
            (BATCH_BYTES_MAX + 1, 1, Pacing::Always),
        ] {
            let batch = Batch { commands: vec![0; bytes].into(), ..Batch::default() };
            call(Arc::clone(&member_client), FIRST_GROUP, DurableRequest::Write(batch), connections).await;
            assert_eq!(pacings.try_recv(), Ok(expected), "{bytes} bytes from {connections} connections");
        }
    }
}
