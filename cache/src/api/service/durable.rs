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
