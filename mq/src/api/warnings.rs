//! Rate-limits the warnings about bad requests. Each reason has its own limit, so that a client that retries one
//! request does not hide the problem of another.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::frames::Closed;

/// The reasons that were logged within the last [`INTERVAL`], each with its time.
#[derive(Debug, Default)]
pub(super) struct RecentWarnings(BTreeMap<String, Instant>);

impl RecentWarnings {
    /// Returns whether to log `reason` now, and remembers it if so.
    pub(super) fn admit(&mut self, reason: &Closed, now: Instant) -> bool {
        self.0.retain(|_, logged_at| now.duration_since(*logged_at) < INTERVAL);
        let key = match reason {
            // The size differs between the requests of one client.
            Closed::Oversized(..) => "oversized".to_owned(),
            _ => reason.to_string(),
        };
        if self.0.len() >= REASONS_MAX || self.0.contains_key(&key) {
            return false;
        }
        self.0.insert(key, now);
        true
    }
}

/// The minimum time between two warnings with the same reason.
const INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of warnings in that time. A client can invent any number of APIs and versions.
const REASONS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::ApiKey;

    #[test]
    fn each_api_and_version_has_its_own_limit() {
        let mut warnings = RecentWarnings::default();
        let start = Instant::now();
        for now in [start, start + INTERVAL] {
            for (api, version) in [(ApiKey::Fetch, 0), (ApiKey::Fetch, 99), (ApiKey::Produce, 99)] {
                let reason = Closed::UnsupportedVersion(api, version);
                assert!(warnings.admit(&reason, now), "{reason}");
                assert!(!warnings.admit(&reason, now), "{reason}");
            }
        }
    }

    #[test]
    fn a_flood_of_different_reasons_is_bounded() {
        let mut warnings = RecentWarnings::default();
        let now = Instant::now();
        let reasons = (100..200).map(|version| Closed::UnsupportedVersion(ApiKey::Fetch, version));
        assert_eq!(reasons.filter(|reason| warnings.admit(reason, now)).count(), REASONS_MAX);
    }
}
