//! Passes requests from the member client and the store thread to the member's driver.
//!
//! The client listeners open before the member runs. Until then, calls fail with `RequestError::NoLeader`, as they do
//! without a quorum.
//!
//! A `Port` here is the driver's input queue, not a network port.

use std::sync::{Arc, OnceLock};

use triune_consensus::driver::{self, DriverHandle, DriverStats};

use crate::api::Request;
use crate::handle::{MemberClient, Port, PortError};

/// A handle to a driver that may not be running yet. Clones refer to the same driver.
#[derive(Clone, Debug)]
pub(super) struct MemberPort {
    driver: Arc<OnceLock<DriverHandle<Request>>>,
}

impl MemberPort {
    /// Connects `member_client` now; [`Self::set`] supplies the driver later.
    pub(super) fn connect(member_client: &MemberClient) -> Self {
        let port = Self { driver: Arc::default() };
        member_client.connect(Box::new(port.clone()));
        port
    }

    pub(super) fn set(&self, driver: DriverHandle<Request>) {
        let first = self.driver.set(driver);
        assert!(first.is_ok(), "a port leads to one driver");
    }
}

impl Port for MemberPort {
    fn request(&self, request: Request) -> Result<(), PortError> {
        self.driver.get().ok_or(PortError::NotStarted)?.request(request).map_err(|error| match error {
            driver::RequestError::Busy(_) => PortError::Busy,
            _ => PortError::Stopped,
        })
    }

    fn request_wait(&self, request: Request) -> Result<(), PortError> {
        self.driver.wait().request_blocking(request).map_err(|_| PortError::Stopped)
    }

    fn stats(&self) -> Option<DriverStats> {
        self.driver.get().map(DriverHandle::stats)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Call, RequestError};

    #[tokio::test]
    async fn calls_get_no_leader_before_the_member_starts() {
        let member_client = MemberClient::default();
        let _port = MemberPort::connect(&member_client);
        assert_eq!(member_client.execute(Call::Health).await, Err(RequestError::NoLeader));
    }
}
