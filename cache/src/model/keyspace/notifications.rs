//! Collects Redis' keyspace notifications. They never influence what a command does. The server takes them with
//! `take_notifications` and publishes them. A class here is a letter of `notify-keyspace-events`.
//!
//! A [`View`](super::View) reports each change of a value as the running command's event. A command with several
//! events names them itself.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use super::Keyspace;
use crate::model::databases::DATABASES;

/// The value of `notify-keyspace-events`. It parses from and prints as Redis' letters. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventClasses(u16);

/// One keyspace notification: an event on a key.
#[derive(Clone, Debug)]
pub(crate) struct Notification {
    pub(crate) event: Event,
    pub(crate) db: u8,
    pub(crate) key: Bytes,
}

/// What has happened to a key: the letter of the event's class, and its name, such as `('g', "del")`.
pub(crate) type Event = (char, &'static str);

#[derive(Debug, Default)]
pub(super) struct Notifications {
    /// The classes to collect.
    pub(super) wanted: EventClasses,
    list: Vec<Notification>,
    /// The memory of `list`.
    bytes: usize,
    /// The event of the running command. A change of a value is reported as this.
    pub(super) current: Option<Event>,
}

impl EventClasses {
    /// The classes that a replicated keyspace collects: all but misses, which have the last bit. It collects them
    /// whatever the setting says, because it cannot know which classes the members will want. A miss is left out
    /// because it happens only on the replica that runs the read.
    pub(super) const DURABLE: Self = Self((1 << (LETTERS.len() - 1)) - 1);

    pub(crate) fn has(self, letter: char) -> bool {
        LETTERS.find(letter).is_some_and(|bit| self.0 >> bit & 1 == 1)
    }
}

impl Keyspace {
    /// Sets the classes to collect. Without `K` or `E` nothing is published, so nothing is collected.
    pub(crate) fn report_events(&mut self, wanted: EventClasses) {
        self.notifications.wanted = if wanted.has('K') || wanted.has('E') { wanted } else { EventClasses(0) };
    }

    #[inline]
    pub(crate) fn has_notifications(&self) -> bool {
        !self.notifications.list.is_empty()
    }

    pub(crate) fn take_notifications(&mut self) -> Vec<Notification> {
        self.notifications.bytes = 0;
        std::mem::take(&mut self.notifications.list)
    }

    /// Names the event that the following changes of values are reported as.
    pub(crate) fn begin_notifications(&mut self, event: Option<Event>) {
        self.notifications.current = event;
    }

    #[inline]
    pub(crate) fn wants_notifications(&self) -> bool {
        self.notifications.wanted.0 != 0
    }

    #[inline]
    pub(super) fn notify(&mut self, event: Event, db: u8, key: &[u8]) {
        if self.wants_notifications() {
            self.add_notification(event, db, key);
        }
    }

    #[inline(never)]
    fn add_notification(&mut self, event: Event, db: u8, key: &[u8]) {
        // Databases from `DATABASES` on are internal, and clients must not see their keys.
        if db < DATABASES && self.notifications.wanted.has(event.0) && self.notifications.bytes < BYTES_MAX {
            self.notifications.bytes += key.len() + size_of::<Notification>();
            self.notifications.list.push(Notification { event, db, key: Bytes::copy_from_slice(key) });
        }
        // `BITFIELD` writes several times, but has one event.
        if event.1 == "setbit" {
            self.notifications.current = None;
        }
    }
}

impl FromStr for EventClasses {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bits = text.replace('A', ALL).chars().try_fold(0, |bits, letter| Some(bits | 1 << LETTERS.find(letter)?));
        bits.map(Self).ok_or("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")
    }
}

impl fmt::Display for EventClasses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&LETTERS.chars().filter(|letter| self.has(*letter)).collect::<String>().replace(ALL, "A"))
    }
}

/// The letters of the classes, by bit number.
const LETTERS: &str = "g$lshzxetdnKEm";
/// What `A` represents.
const ALL: &str = "g$lshzxetd";
/// The limit on the notifications of one command, script or log entry. Further ones are dropped.
const BYTES_MAX: usize = 8 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifications_that_nobody_takes_do_not_pile_up() {
        let mut keyspace = Keyspace::new(1);
        keyspace.report_events("EA".parse().unwrap());
        for _ in 0..2 {
            (0..20).for_each(|_| keyspace.notify(('g', "del"), 0, &vec![0; 1 << 20]));
            assert_eq!(keyspace.take_notifications().len(), 8);
        }
    }
}
