//! The lease of one lock.
//!
//! The leader counts the TTL from when a renewal arrives. The holder counts it from before the renewal was sent, on a
//! clock that runs during a suspend. So the holder's deadline comes first (Gray and Cheriton, "Leases", 1989).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use triune_listener::{LocalSession, RequestKind};
use triune_member::api::RequestError;
use triune_member::clock::boot_time;
use triune_member::{Error, ErrorKind};
use triune_transport::Nanos;

use super::connection::{Connection, GRANT, KEEP_ALIVE, REVOKE};
use crate::mvcc::LeaseId;
use crate::pb::etcdserverpb as pb;
use crate::store::KvError;

/// A granted lease. Its owner must renew and revoke it.
pub(super) struct Lease {
    pub(super) id: LeaseId,
    /// Its timeout follows from the TTL. The caller's own may be too short for any renewal.
    connection: Arc<Connection>,
    /// The part of the granted TTL that the holder relies on.
    ttl: Duration,
    /// When the last confirmed renewal, or the grant, was sent.
    renewed_at: Nanos,
}

impl Lease {
    pub(super) async fn grant(connection: &Connection, ttl: Duration) -> Result<Self, Error> {
        let ttl_s = i64::try_from(ttl.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i64::MAX);
        let renewed_at = boot_time();
        // A retry can grant a second lease. The first has no key, and expires.
        let request = pb::LeaseGrantRequest { ttl: ttl_s, id: 0 };
        let granted = connection.call(GRANT, RequestKind::IdempotentWrite, request).await?;
        let ttl = reliable_ttl(granted.ttl);
        Ok(Self { id: granted.id, connection: connection.with_timeout(ttl / 2), ttl, renewed_at })
    }

    /// Returns the time until which the lease cannot expire, even if the leader's clock runs 5 % faster.
    pub(super) fn deadline(&self) -> Nanos {
        self.renewed_at.after((self.ttl - self.ttl / 20).into())
    }

    /// Waits until a renewal is due, and retries it until the leader responds. This is cancel safe.
    pub(super) async fn renew(&mut self) -> Result<(), Error> {
        sleep(time_until(self.renewal_due_at())).await;
        loop {
            match self.try_renew().await {
                Err(error) if error.kind() == ErrorKind::Unavailable => {}
                result => return result,
            }
        }
    }

    /// Renews the lease until that fails for good, and returns the reason.
    pub(super) async fn keep_alive(&mut self) -> Error {
        loop {
            if let Err(error) = self.renew().await {
                return error;
            }
        }
    }

    /// Renews the lease unless most of its TTL is left.
    pub(super) async fn refresh(&mut self) -> Result<(), Error> {
        while self.renewal_due_at() <= boot_time() {
            self.renew().await?;
        }
        Ok(())
    }

    /// Deletes the lease and its key. It is retried for at least `self.ttl`, because they block others.
    pub(super) async fn revoke(self) -> Result<(), Error> {
        let connection = self.connection.with_timeout(self.ttl.max(LocalSession::TIMEOUT));
        match connection.call(REVOKE, RequestKind::IdempotentWrite, pb::LeaseRevokeRequest { id: self.id }).await {
            Err(error) if !is_not_found(&error) => {
                tracing::debug!(%error, lease = self.id, "failed to release a lock; its lease will expire");
                Err(error)
            }
            _ => Ok(()),
        }
    }

    fn renewal_due_at(&self) -> Nanos {
        self.renewed_at.after((self.ttl / 3).into())
    }

    async fn try_renew(&mut self) -> Result<(), Error> {
        let sent_at = boot_time();
        let mut responses = self.connection.open(KEEP_ALIVE, pb::LeaseKeepAliveRequest { id: self.id }).await?;
        let renewal = responses.next().await?;
        responses.finish().await;
        if renewal.ttl <= 0 {
            return Err(RequestError::from(KvError::LeaseNotFound).into());
        }
        self.renewed_at = sent_at;
        Ok(())
    }
}

/// Whether a call has failed because its lease has expired or was revoked.
pub(super) fn is_not_found(error: &Error) -> bool {
    error.downcast_ref::<RequestError>().is_some_and(|error| matches!(error.as_own(), Some(KvError::LeaseNotFound)))
}

pub(super) fn time_until(deadline: Nanos) -> Duration {
    deadline.since(boot_time()).into()
}

/// The leader logs the remaining time of a lease that was not renewed for five minutes. It confirms the next renewal
/// before it has cleared that checkpoint, so its successor could end the lease early. A holder must not get that far.
fn reliable_ttl(granted_s: i64) -> Duration {
    Duration::from_secs(granted_s.cast_unsigned()).min(RELIABLE_TTL_MAX)
}

const RELIABLE_TTL_MAX: Duration = Duration::from_secs(300);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::LeaseClock;

    #[test]
    fn a_holder_relies_on_no_lease_that_is_checkpointed_or_expired() {
        for ttl_s in [2, 300, 301, 3_600] {
            let mut leader = LeaseClock::new();
            leader.promote(Nanos::ZERO, &Default::default(), Nanos::ZERO);
            leader.granted(Nanos::ZERO, 1, ttl_s);
            assert!(Nanos::from(reliable_ttl(ttl_s)) <= leader.next_deadline().unwrap(), "{ttl_s}");
        }
    }
}
