//! Passes requests from the doors and the store thread to the member's driver.
//!
//! The doors open before the member runs. Until then, calls fail with [`Refusal::NoLeader`], as they do without a
//! quorum.

use std::sync::{Arc, OnceLock, Weak};

use triune_consensus::driver::{DriverHandle, DriverStats, RequestError};

use crate::doors::{Bridge, Port, PortError};
use crate::member::api::{Header, Output, Refusal, Request};
use crate::member::stores::kv::WatchRequest;
use crate::member::stores::{Event, Input, kv};

/// A handle to a driver that may not be running yet. Clones refer to the same driver.
#[derive(Clone, Debug)]
pub(super) struct MemberPort {
    driver: Arc<OnceLock<DriverHandle<Request>>>,
    bridge: Weak<Bridge>,
}

impl MemberPort {
    /// Connects `bridge` now; [`Self::set`] supplies the driver later.
    pub(super) fn connect(bridge: &Arc<Bridge>) -> Self {
        let port = Self { driver: Arc::default(), bridge: Arc::downgrade(bridge) };
        bridge.connect(Box::new(port.clone()));
        port
    }

    pub(super) fn set(&self, driver: DriverHandle<Request>) {
        let first = self.driver.set(driver);
        assert!(first.is_ok(), "a port leads to one driver");
    }

    /// `None` until the driver runs.
    pub(super) fn stats(&self) -> Option<DriverStats> {
        self.driver.get().map(DriverHandle::stats)
    }

    /// Answers in place of a member that does not run yet.
    fn refuse(&self, request: &Request) {
        let refused = match request {
            Request::Call { id, .. } => {
                Output::Reply { id: *id, header: Header::default(), result: Err(Refusal::NoLeader) }
            }
            Request::Store { group, input: Input::Kv(kv::Input { stream, request: WatchRequest::Open { .. } }) } => {
                let event = Event::Kv(kv::Event::End { stream: *stream, refusal: Refusal::NoLeader });
                Output::Store { group: *group, header: Header::default(), event }
            }
            _ => return,
        };
        if let Some(bridge) = self.bridge.upgrade() {
            let _for_a_door = bridge.deliver(refused);
        }
    }
}

impl Port for MemberPort {
    fn request(&self, request: Request) -> Result<(), PortError> {
        let Some(driver) = self.driver.get() else {
            self.refuse(&request);
            return Ok(());
        };
        driver.request(request).map_err(|error| match error {
            RequestError::Busy(_) => PortError::Busy,
            _ => PortError::Stopped,
        })
    }

    fn request_wait(&self, request: Request) -> Result<(), PortError> {
        self.driver.wait().request_blocking(request).map_err(|_| PortError::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doors::WatchItem;
    use crate::member::api::Call;

    #[tokio::test]
    async fn calls_and_watches_get_no_leader_before_the_member_starts() {
        let bridge = Arc::new(Bridge::new());
        let _port = MemberPort::connect(&bridge);
        let refused = bridge.call(Call::Health, None, false).await.unwrap_err();
        assert_eq!(refused.refusal, Refusal::NoLeader);
        let mut stream = bridge.watch(false).unwrap();
        assert!(matches!(stream.next().await, Some(WatchItem::End(Refusal::NoLeader))));
    }
}
