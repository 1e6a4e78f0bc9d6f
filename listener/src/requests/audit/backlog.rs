//! The events of one kind that a member has not written to the audit log yet. Duplicates share one event.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

use triune_transport::Nanos;

use crate::requests::record::{AuditKind, Caller, Name, Outcome, Record, Subject};

/// What the audit log keeps of a record, or of several that differ only in their time and their TCP port.
#[derive(Clone, Copy, Debug)]
pub(super) struct Event {
    pub(super) began_at: Nanos,
    pub(super) port: Option<&'static str>,
    pub(super) operation: &'static str,
    pub(super) caller: Caller,
    pub(super) subject: Option<Subject>,
    pub(super) outcome: Outcome,
    pub(super) count: u64,
}

/// The waiting events, oldest first.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    events: VecDeque<Event>,
    /// How many of them each user has.
    by_user: HashMap<Name, usize>,
    /// The requests that were dropped since the last [`Self::take`].
    dropped: u64,
    pub(super) dropped_total: u64,
}

impl Event {
    pub(super) fn new(port: Option<&'static str>, record: &Record) -> Self {
        let Record { began_at, operation, caller, subject, outcome, outcome_count, .. } = *record;
        Self { began_at, port, operation, caller, subject, outcome, count: outcome_count.max(1) }
    }

    /// Returns the host's address. One machine can use all addresses of an IPv6 /64, so those count as one host.
    fn host(&self) -> IpAddr {
        match self.caller.addr.ip().to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
            ip => ip,
        }
    }

    /// Whether this is a wrong password or token, and not a missing permission.
    fn is_login(&self) -> bool {
        self.operation == "login"
    }

    fn is_repeated_by(&self, other: &Self) -> bool {
        let request = |it: &Self| (it.port, it.operation, it.outcome, it.subject);
        let client = |it: &Self| (it.caller.addr.ip(), it.caller.user, it.caller.name);
        request(self) == request(other) && client(self) == client(other)
    }
}

impl Backlog {
    pub(super) fn len(&self) -> usize {
        self.events.len()
    }

    pub(super) fn add(&mut self, kind: AuditKind, event: Event) {
        // The order of changes matters, so only the last one can be merged with a duplicate.
        let candidates = if kind == AuditKind::Denial { 2 * REJECTIONS_MAX } else { 1 };
        if let Some(earlier) = self.events.iter_mut().rev().take(candidates).find(|it| it.is_repeated_by(&event)) {
            earlier.count += event.count;
        } else if self.has_capacity_for(kind, &event) {
            *self.by_user.entry(event.caller.user).or_default() += 1;
            self.events.push_back(event);
        } else {
            self.dropped += event.count;
            self.dropped_total += event.count;
        }
    }

    /// Removes the oldest events, as many as one write may have. If any were dropped, a last event says how many.
    pub(super) fn take(&mut self, now: Nanos) -> Vec<Event> {
        let count = self.events.len().min(BATCH_EVENTS_MAX);
        let mut events: Vec<_> = self.events.drain(..count).collect();
        for event in &events {
            self.by_user.entry(event.caller.user).and_modify(|count| *count -= 1);
        }
        self.by_user.retain(|_, count| *count > 0);
        if self.events.is_empty() {
            self.events.shrink_to(REJECTIONS_MAX);
        }
        if self.dropped > 0 {
            let outcome_count = std::mem::take(&mut self.dropped);
            let record = Record::new("dropped", Caller::default(), now);
            events.push(Event::new(None, &Record { outcome: Outcome::Failed, outcome_count, ..record }));
        }
        events
    }

    fn has_capacity_for(&self, kind: AuditKind, event: &Event) -> bool {
        if kind != AuditKind::Denial {
            // A user may hold only as much as is still free, so its flood leaves room for the others.
            let own = self.by_user.get(&event.caller.user).copied().unwrap_or(0);
            return own < CHANGES_MAX - self.events.len();
        }
        // One client's flood must not hide the denials of another, and cheap requests must not hide guessed passwords.
        let alike = || self.events.iter().filter(|it| it.is_login() == event.is_login());
        let user = event.caller.user;
        let own = alike().filter(|it| it.caller.user == user && (!user.is_empty() || it.host() == event.host()));
        alike().count() < REJECTIONS_MAX && own.count() < CLIENT_REJECTIONS_MAX
    }
}

/// An event takes about 500 bytes.
const CHANGES_MAX: usize = 20_000;
/// The maximum number of failed logins, and of other denials.
const REJECTIONS_MAX: usize = 64;
/// The same for one user, or without a login for one host.
const CLIENT_REJECTIONS_MAX: usize = 16;
const BATCH_EVENTS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn event(host: u8, target: u32) -> Event {
        let caller = Caller { addr: ([192, 0, 2, host], 5000).into(), ..Caller::default() };
        let subject = Some(Subject::Text(Name::new(&target.to_be_bytes())));
        Event::new(Some("redis"), &Record { subject, ..Record::new("get", caller, Nanos::ZERO) })
    }

    #[test]
    fn a_flood_of_rejections_is_counted_and_leaves_room_for_another_host() {
        let mut backlog = Backlog::default();
        for number in 0..10_000 {
            backlog.add(AuditKind::Denial, event(1, number % 100));
        }
        backlog.add(AuditKind::Denial, event(2, 0));

        let events = backlog.take(Nanos::ZERO);
        let [flood @ .., other_host, dropped] = &events[..] else { panic!("{events:?}") };
        assert_eq!(Vec::from_iter(flood.iter().map(|event| event.count)), [100; CLIENT_REJECTIONS_MAX]);
        assert!(other_host.is_repeated_by(&event(2, 0)));
        assert_eq!((dropped.operation, dropped.count), ("dropped", 8400));
        assert!(backlog.take(Nanos::ZERO).is_empty());
    }

    #[test]
    fn a_flood_from_one_ipv6_network_hides_neither_a_login_nor_another_network() {
        let from = |network, host| Caller {
            addr: ([0x2001, 0xdb8, 0, network, 0, 0, 0, host], 5000).into(),
            ..Caller::default()
        };
        let mut backlog = Backlog::default();
        let mut add = |operation, caller| {
            backlog.add(AuditKind::Denial, Event::new(None, &Record::new(operation, caller, Nanos::ZERO)));
        };
        (0..1000).for_each(|host| add("get", from(1, host)));
        add("login", from(1, 0));
        add("set", from(2, 0));
        let operations = Vec::from_iter(backlog.take(Nanos::ZERO).iter().map(|event| event.operation));
        assert_eq!(operations[CLIENT_REJECTIONS_MAX..], ["login", "set", "dropped"]);
    }

    #[test]
    fn a_write_has_64_failed_logins_and_64_other_denials() {
        let mut backlog = Backlog::default();
        for host in 0..65 {
            backlog.add(AuditKind::Denial, event(host, 0));
            backlog.add(AuditKind::Denial, Event { operation: "login", ..event(host, 0) });
        }
        let events = backlog.take(Nanos::ZERO);
        for operation in ["get", "login"] {
            assert_eq!(events.iter().filter(|event| event.operation == operation).count(), 64);
        }
    }

    #[test]
    fn a_user_may_have_10_000_pending_changes() {
        let mut backlog = Backlog::default();
        for target in 0..10_001 {
            backlog.add(AuditKind::Administration, event(1, target));
        }
        assert_eq!(backlog.len(), 10_000);
        assert_eq!(backlog.dropped_total, 1);
    }

    #[test]
    fn changes_keep_their_order() {
        let mut backlog = Backlog::default();
        for target in [1, 1, 2, 1] {
            backlog.add(AuditKind::Administration, event(1, target));
        }
        assert_eq!(Vec::from_iter(backlog.take(Nanos::ZERO).iter().map(|event| event.count)), [2, 1, 1]);
    }

    #[test]
    fn a_flood_of_one_user_leaves_room_for_another_on_the_same_host() {
        for kind in AuditKind::ALL {
            let mut backlog = Backlog::default();
            for (target, user) in (0..).zip(std::iter::repeat_n("shop", CHANGES_MAX).chain(["root"])) {
                let mut event = event(1, target);
                event.caller.user = Name::new(user.as_bytes());
                backlog.add(kind, event);
            }
            assert_eq!(backlog.events.back().unwrap().caller.user, Name::new(b"root"), "{kind:?}");
        }
    }
}
