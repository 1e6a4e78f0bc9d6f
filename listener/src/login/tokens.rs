//! The tokens of the etcd port that this member knows. After its first use, a token costs one lookup.
//!
//! As in etcd, a simple token expires when a member has not seen it for its time to live, and a member forgets it when
//! it restarts. A JWT expires at a fixed time. Clients react to an invalid token with a new login.
//!
//! Expiry is measured in log time, so setting the system clocks does not affect it.

use std::cmp::Reverse;
use std::collections::HashMap;

use parking_lot::Mutex;
use triune_member::api::Time;
use triune_member::users::{Principal, Token};

use super::jwt::JwtKey;
use super::passwords::sha256;

pub(super) struct Tokens {
    pub(super) ttl_ms: u64,
    pub(super) jwt: Option<JwtKey>,
    sessions_max: usize,
    /// The tokens that any member has issued, by their digest.
    issued: Mutex<Sessions>,
    /// The tokens that clients have presented here, by their text, so that a request needs no hashing.
    used: Mutex<Sessions>,
}

type Sessions = HashMap<Box<[u8]>, Session>;

/// A token's login and its expiry.
#[derive(Clone)]
struct Session {
    principal: Principal,
    /// When the token expires, in the cluster's log time.
    expires_ms: u64,
    /// How long each use keeps the token alive. 0 for a JWT, which is never extended.
    renewal_ms: u64,
    /// For a JWT, the offset with which its wall-clock time was converted. If the wall-clock time is stepped, the JWT
    /// is verified again.
    wall_offset_ms: Option<i64>,
}

impl Tokens {
    pub(super) fn new(ttl_ms: u64, jwt: Option<JwtKey>, sessions_max: usize) -> Self {
        Self { ttl_ms, jwt, sessions_max, issued: Mutex::default(), used: Mutex::default() }
    }

    /// Counts the valid tokens in the fuller table.
    pub(super) fn count(&self, now_ms: u64) -> usize {
        let valid = |sessions: &Mutex<Sessions>| sessions.lock().values().filter(|it| it.expires_ms > now_ms).count();
        valid(&self.issued).max(valid(&self.used))
    }

    /// Remembers a simple token that this member has issued, or that has arrived through the log.
    pub(super) fn add(&self, Token { digest, principal }: Token, issued_ms: u64) {
        let session =
            Session { principal, expires_ms: issued_ms + self.ttl_ms, renewal_ms: self.ttl_ms, wall_offset_ms: None };
        self.insert(&mut self.issued.lock(), &digest, session, issued_ms);
    }

    /// Returns the login that a request's token represents, and renews a simple token. `None` if it is unknown or
    /// expired.
    pub(super) fn find(&self, token: &[u8], time: Time) -> Option<Principal> {
        let now_ms = time.log_ms;
        if let Some(session) = self.used.lock().get_mut(token)
            && session.wall_offset_ms.is_none_or(|offset_ms| offset_ms == time.wall_offset_ms)
        {
            return session.renew(now_ms);
        }

        let issued = self.issued.lock().get(sha256(token).as_ref()).cloned();
        let mut session = issued.or_else(|| {
            let (principal, expires_ms) = self.jwt.as_ref()?.verify(token)?;
            Some(Session {
                principal,
                expires_ms: expires_ms.saturating_sub_signed(time.wall_offset_ms),
                renewal_ms: 0,
                wall_offset_ms: Some(time.wall_offset_ms),
            })
        })?;
        let principal = session.renew(now_ms)?;
        self.insert(&mut self.used.lock(), token, session, now_ms);
        Some(principal)
    }

    fn insert(&self, sessions: &mut Sessions, key: &[u8], session: Session, now_ms: u64) {
        if sessions.len() >= sessions.capacity().min(self.sessions_max) {
            sessions.retain(|_, session| session.expires_ms > now_ms);
            // A cleanup scans the whole table. It leaves an eighth of the limit free, and room to double up to the
            // limit, so that many logins share its cost.
            let kept_max = self.sessions_max - self.sessions_max.div_ceil(8);
            let excess = sessions.len().saturating_sub(kept_max);
            evict(sessions, excess);
            sessions.reserve(sessions.len().min(self.sessions_max - sessions.len()));
        }
        sessions.insert(key.into(), session);
    }
}

impl Session {
    /// Returns the login and extends its life, unless it has expired.
    fn renew(&mut self, now_ms: u64) -> Option<Principal> {
        if now_ms >= self.expires_ms {
            return None;
        }
        self.expires_ms = self.expires_ms.max(now_ms + self.renewal_ms);
        Some(self.principal.clone())
    }
}

/// Removes `count` sessions: the oldest of the users that have most.
fn evict(sessions: &mut Sessions, count: usize) {
    if count == 0 {
        return;
    }
    let mut newest_first: Vec<_> = sessions.iter().collect();
    newest_first.sort_unstable_by_key(|(_, session)| Reverse(session.expires_ms));

    // A session is evicted sooner the more newer ones its user has.
    let mut seen_by_user = HashMap::new();
    let mut ranks = Vec::with_capacity(newest_first.len());
    for (key, session) in newest_first {
        let newer: &mut usize = seen_by_user.entry(&session.principal.name).or_default();
        ranks.push((Reverse(*newer), session.expires_ms, key));
        *newer += 1;
    }
    ranks.select_nth_unstable(count - 1);
    let victims: Vec<_> = ranks.into_iter().take(count).map(|(.., key)| key.clone()).collect();
    for key in victims {
        sessions.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_who_logs_in_for_each_request_displaces_only_its_own_tokens() {
        let tokens = Tokens::new(10_000, None, 100);
        let login = |name: &'static str, now_ms: u64| {
            let (token, principal) = (format!("{name}{now_ms}"), Principal::local(name.into(), 1));
            tokens.add(Token { digest: sha256(token.as_bytes()).as_ref().to_vec(), principal }, now_ms);
        };
        login("modest", 0);
        (1..=1_000).for_each(|now_ms| login("greedy", now_ms));
        let is_valid = |token: &str| tokens.find(token.as_bytes(), Time { log_ms: 1_000, wall_offset_ms: 0 }).is_some();
        assert_eq!(["modest0", "greedy1", "greedy1000"].map(is_valid), [true, false, true]);
        assert!((80..=100).contains(&tokens.count(1_000)));
        assert_eq!(tokens.count(11_000), 0);
    }

    #[test]
    fn by_default_100_000_tokens_are_kept() {
        let tokens = Tokens::new(10_000, None, crate::limits::AUTH_TOKENS.default as usize);
        for number in 0..100_000_u32 {
            tokens.add(Token { digest: number.to_be_bytes().to_vec(), principal: Principal::local("u".into(), 1) }, 0);
        }
        assert_eq!(tokens.count(0), 100_000);
    }

    #[test]
    fn use_extends_a_simple_token_but_not_a_jwt() {
        let tokens = Tokens::new(2_000, JwtKey::new("HS256", &[7; 32]).ok(), 10);
        let principal = Principal::local("u".into(), 1);
        let jwt = tokens.jwt.as_ref().unwrap().sign(&principal, 9_000).unwrap();
        let digest = sha256(b"simple").as_ref().to_vec();
        tokens.add(Token { digest: digest.clone(), principal }, 0);
        let is_valid = |token: &[u8]| {
            [1_500, 3_000, 5_000].map(|log_ms| tokens.find(token, Time { log_ms, wall_offset_ms: 7_000 }).is_some())
        };
        assert_eq!(is_valid(&digest), [false; 3], "the log must not hold a usable token");
        assert_eq!(is_valid(b"simple"), [true, true, false]);
        assert_eq!(is_valid(jwt.as_bytes()), [true, false, false]);
        assert!(tokens.find(jwt.as_bytes(), Time { log_ms: 1_500, wall_offset_ms: 8_000 }).is_none());
    }
}
