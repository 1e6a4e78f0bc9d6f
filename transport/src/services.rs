//! Routes frames by number, so that several parts of a member share one transport.
//!
//! ```text
//!  0         2        4        8
//!  | version | number | zero   | body …
//!    u16 LE    u16 LE   u32 LE
//! ```
//! A [`Service`] is one such part, such as the cache. The frames of replication start with a header of the same layout,
//! use the numbers below 0x100, and go to the default sink.

use std::sync::Arc;

use bytes::Bytes;

use crate::{Channel, Event, EventSink, NodeId};

/// An [`EventSink`] that passes each frame of a registered [`Service`] to it, and all other events to a default sink.
///
/// Services get their frames even from a batch that the default sink rejects. The rest of that batch is offered again,
/// and its connection is not read until then.
///
/// ```
/// use std::sync::{Arc, Mutex};
/// use bytes::Bytes;
/// use triune_transport::{Channel, Event, EventSink, LinkSession, NodeId, Service, ServiceId, Services};
///
/// const CHAT: ServiceId = ServiceId { number: 0x200, channel: Channel::Service };
///
/// #[derive(Default)]
/// struct Chat(Mutex<Vec<Bytes>>);
///
/// impl Service for Chat {
///     fn receive(&self, _from: NodeId, body: Bytes) {
///         self.0.lock().unwrap().push(body);
///     }
/// }
///
/// # struct Driver;
/// # impl EventSink for Driver { fn deliver(&self, _: &mut Vec<Event>) -> bool { false } }
/// let chat = Arc::new(Chat::default());
/// let mut services = Services::new(Arc::new(Driver));
/// services.register(CHAT, chat.clone());
/// // What a transport does after a peer has called `send(to, CHAT.channel, CHAT.frame(b"hello"))`:
/// let (from, session) = (NodeId(2), LinkSession(1));
/// services.deliver(&mut vec![Event::Frame { from, session, channel: CHAT.channel, frame: CHAT.frame(b"hello") }]);
/// assert_eq!(*chat.0.lock().unwrap(), ["hello"]);
/// ```
pub struct Services {
    services: Vec<(ServiceId, Arc<dyn Service>)>,
    default: Arc<dyn EventSink>,
}

/// Identifies the frames of one [`Service`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceId {
    /// At least 0x100.
    pub number: u16,
    /// The channel that the frames are sent on.
    pub channel: Channel,
}

/// Receives the frames with one [`ServiceId`]. Its methods must not block, and must not call the transport.
pub trait Service: Send + Sync + 'static {
    /// Receives one frame, without its header. A service cannot reject a frame, so its protocol must limit their
    /// number.
    fn receive(&self, from: NodeId, body: Bytes);

    /// Reports that the session which carried this service's frames from `peer` has ended, so some may be lost.
    ///
    /// The report is repeated each time that the default sink rejects the [`Event::Down`].
    fn peer_down(&self, _peer: NodeId) {}
}

impl Services {
    /// Starts without services: `default` gets every event.
    pub fn new(default: Arc<dyn EventSink>) -> Self {
        Self { services: Vec::new(), default }
    }

    /// Adds a service. Register all of them before the transport is bound.
    ///
    /// # Panics
    /// If the number is below 0x100 or already registered.
    pub fn register(&mut self, id: ServiceId, service: Arc<dyn Service>) {
        assert!(id.number >= NUMBER_MIN, "service number {:#x} is reserved for replication", id.number);
        let taken = self.services.iter().any(|(other, _)| other.number == id.number);
        assert!(!taken, "service number {:#x} is registered twice", id.number);
        self.services.push((id, service));
    }

    /// Passes an event to the services that it concerns. Returns whether one has consumed it.
    fn route(&self, event: &mut Event) -> bool {
        match event {
            Event::Frame { from, channel, frame, .. } => {
                for (id, service) in &self.services {
                    if let Some(body) = id.body(*channel, frame) {
                        service.receive(*from, body);
                        return true;
                    }
                }
                false
            }
            // Not consumed: replication needs the ends of sessions too.
            Event::Down { peer, lane, .. } => {
                for (id, service) in &self.services {
                    if id.channel.lane() == *lane {
                        service.peer_down(*peer);
                    }
                }
                false
            }
            Event::Up { .. } | Event::CrashHint { .. } => false,
        }
    }
}

impl EventSink for Services {
    fn deliver(&self, events: &mut Vec<Event>) -> bool {
        events.retain_mut(|event| !self.route(event));
        events.is_empty() || self.default.deliver(events)
    }
}

impl ServiceId {
    /// Puts the header in front of `body`. Send the result on [`ServiceId::channel`].
    pub fn frame(self, body: &[u8]) -> Bytes {
        [&self.header(), body].concat().into()
    }

    /// Reverses [`Self::frame`]. Returns `None` for a frame that is not this service's.
    pub fn body(self, channel: Channel, frame: &Bytes) -> Option<Bytes> {
        (channel == self.channel && frame.starts_with(&self.header())).then(|| frame.slice(HEADER_BYTES..))
    }

    fn header(self) -> [u8; HEADER_BYTES] {
        (VERSION | u64::from(self.number) << 16).to_le_bytes()
    }
}

const HEADER_BYTES: usize = 8;
const VERSION: u64 = 1;
const NUMBER_MIN: u16 = 0x100;

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::{Lane, LinkSession};

    const CACHE: ServiceId = ServiceId { number: 0x100, channel: Channel::Service };
    const REPAIR: ServiceId = ServiceId { number: 0x101, channel: Channel::Bulk };

    #[derive(Default)]
    struct Calls(Mutex<Vec<Bytes>>);

    impl Service for Calls {
        fn receive(&self, _: NodeId, body: Bytes) {
            self.0.lock().unwrap().push(body);
        }

        fn peer_down(&self, peer: NodeId) {
            self.receive(peer, "down".into());
        }
    }

    struct Full;

    impl EventSink for Full {
        fn deliver(&self, _: &mut Vec<Event>) -> bool {
            false
        }
    }

    fn event(channel: Channel, frame: Bytes) -> Event {
        Event::Frame { from: NodeId(2), session: LinkSession(1), channel, frame }
    }

    #[test]
    fn the_header_is_version_number_and_zero() {
        assert_eq!(CACHE.frame(b"x"), &b"\x01\x00\x00\x01\0\0\0\0x"[..]);
        assert_eq!(REPAIR.frame(b""), &b"\x01\x00\x01\x01\0\0\0\0"[..]);
    }

    #[test]
    fn services_get_their_frames_in_order_and_the_rest_waits_for_the_default_sink() {
        let (cache, repair) = (Arc::new(Calls::default()), Arc::new(Calls::default()));
        let mut services = Services::new(Arc::new(Full));
        services.register(CACHE, cache.clone());
        services.register(REPAIR, repair.clone());
        assert!(services.deliver(&mut vec![event(CACHE.channel, CACHE.frame(b"a"))]), "nothing is left to reject");

        let others = vec![
            event(Channel::Log, CACHE.frame(b"another channel")),
            event(CACHE.channel, "short".into()),
            Event::Down { peer: NodeId(2), lane: Lane::Main, session: LinkSession(1) },
        ];
        let mut events = vec![event(CACHE.channel, CACHE.frame(b"b")), event(REPAIR.channel, REPAIR.frame(b"c"))];
        events.extend(others.clone());
        assert!(!services.deliver(&mut events));
        assert_eq!(events, others);
        assert_eq!(*cache.0.lock().unwrap(), ["a", "b", "down"]);
        assert_eq!(*repair.0.lock().unwrap(), ["c"]);
    }
}
