//! The tokens of the etcd port that this member knows. After its first use, a token costs one lookup.
//!
//! As in etcd, a simple token expires when a member has not seen it for its time to live, and a member forgets it when
//! it restarts. A JWT expires at a fixed time. Clients answer an invalid token with a new login.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::jwt::JwtKey;
use super::passwords::sha256;
use crate::member::api::Time;
use crate::member::stores::auth::{Principal, Token};

#[derive(Default)]
pub(super) struct Tokens {
    pub(super) ttl_ms: u64,
    pub(super) jwt: Option<JwtKey>,
    /// By digest. A token is copied to `used` when a client first presents it here.
    issued: Mutex<Sessions>,
    used: Mutex<Sessions>,
}

type Sessions = HashMap<Box<[u8]>, Session>;

#[derive(Clone)]
struct Session {
    principal: Principal,
    /// In log time.
    expires_ms: u64,
    /// How long each use keeps the token alive.
    renewal_ms: u64,
    /// For a JWT, the offset with which its time of day was converted. After a step it is verified again.
    day_offset_ms: Option<i64>,
}

impl Tokens {
    pub(super) fn new(ttl_ms: u64, jwt: Option<JwtKey>) -> Self {
        Self { ttl_ms, jwt, ..Self::default() }
    }

    pub(super) fn add(&self, Token { digest, principal }: Token, issued_ms: u64) {
        let session =
            Session { principal, expires_ms: issued_ms + self.ttl_ms, renewal_ms: self.ttl_ms, day_offset_ms: None };
        insert(&mut self.issued.lock(), &digest, session, issued_ms);
    }

    pub(super) fn find(&self, token: &[u8], time: Time) -> Option<Principal> {
        let now_ms = time.log_ms;
        if let Some(session) = self.used.lock().get_mut(token)
            && session.day_offset_ms.is_none_or(|offset_ms| offset_ms == time.day_offset_ms)
        {
            return session.renew(now_ms);
        }
        let issued = self.issued.lock().get(sha256(token).as_ref()).cloned();
        let mut session = issued.or_else(|| {
            let (principal, expires_ms) = self.jwt.as_ref()?.verify(token)?;
            Some(Session {
                principal,
                expires_ms: expires_ms.saturating_sub_signed(time.day_offset_ms),
                renewal_ms: 0,
                day_offset_ms: Some(time.day_offset_ms),
            })
        })?;
        let principal = session.renew(now_ms)?;
        insert(&mut self.used.lock(), token, session, now_ms);
        Some(principal)
    }
}

impl Session {
    fn renew(&mut self, now_ms: u64) -> Option<Principal> {
        (now_ms < self.expires_ms).then(|| {
            self.expires_ms = self.expires_ms.max(now_ms + self.renewal_ms);
            self.principal.clone()
        })
    }
}

/// Before the table grows, drops the expired sessions, and the oldest ones beyond the limit.
fn insert(sessions: &mut Sessions, key: &[u8], session: Session, now_ms: u64) {
    if sessions.len() == sessions.capacity() {
        let mut ends: Vec<_> = sessions.values().map(|session| session.expires_ms).collect();
        let oldest = ends.len().checked_sub(SESSIONS_KEPT).map_or(0, |excess| *ends.select_nth_unstable(excess).1);
        sessions.retain(|_, session| session.expires_ms > now_ms.max(oldest));
        sessions.reserve(sessions.len());
    }
    sessions.insert(key.into(), session);
}

const SESSIONS_KEPT: usize = 50_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn use_extends_a_simple_token_but_not_a_jwt() {
        let tokens = Tokens::new(2_000, JwtKey::new("HS256", &[7; 32]).ok());
        let principal = Principal { name: "u".into(), login_revision: 1 };
        let jwt = tokens.jwt.as_ref().unwrap().sign(&principal, 9_000).unwrap();
        let digest = sha256(b"simple").as_ref().to_vec();
        tokens.add(Token { digest: digest.clone(), principal }, 0);
        let is_valid = |token: &[u8]| {
            [1_500, 3_000, 5_000].map(|log_ms| tokens.find(token, Time { log_ms, day_offset_ms: 7_000 }).is_some())
        };
        assert_eq!(is_valid(&digest), [false; 3], "the log must not hold a usable token");
        assert_eq!(is_valid(b"simple"), [true, true, false]);
        assert_eq!(is_valid(jwt.as_bytes()), [true, false, false]);
        assert!(tokens.find(jwt.as_bytes(), Time { log_ms: 1_500, day_offset_ms: 8_000 }).is_none());
    }
}
