//! Raft, Multi-Paxos and Zab: messages, configuration entries, hard states, and the saved state of a `Replica`.

use bytes::{Bytes, BytesMut};
use triune_consensus::paxos::{Paxos, PaxosMsg};
use triune_consensus::raft::{Raft, RaftMsg};
use triune_consensus::replica::{App, AppError, Replica, ReplicaConfig};
use triune_consensus::zab::{HistorySummary, SyncId, Zab, ZabMsg};
use triune_consensus::{
    Config, ConfigEntry, Configuration, Entry, Epoch, EpochRange, Index, Position, Protocol, QuorumSystem, Recovered,
    Wire, Zone, frame_group,
};
use triune_member::ProtocolKind;
use triune_transport::{GroupId, Nanos, NodeId};

use super::cap::Cap;
use super::{PAYLOAD, crc_of, len_at, seal, select, with_selector, zero_filled};

/// The selector chooses a message of Raft, Paxos or Zab, a configuration entry, or else a frame's header.
pub(super) fn message(input: &[u8]) -> bool {
    match select(input) {
        (0, body) => round_trip::<RaftMsg>(body),
        (1, body) => round_trip::<PaxosMsg>(body),
        (2, body) => round_trip::<ZabMsg>(body),
        (3, body) => config_entry(body),
        (_, body) => frame_group(&body).is_ok(),
    }
}

fn round_trip<M: Wire>(body: Bytes) -> bool {
    let Ok(msg) = Cap::BINARY.check(body.len(), || M::decode(body)) else { return false };
    assert_eq!(M::decode(encode(&msg)), Ok(msg));
    true
}

fn config_entry(body: Bytes) -> bool {
    let Ok(entry) = Cap::BINARY.check(body.len(), || ConfigEntry::decode(body)) else { return false };
    assert_eq!(ConfigEntry::decode(entry.encode()).as_ref(), Ok(&entry));
    entry.config.validate().is_ok()
}

fn encode(msg: &impl Wire) -> Bytes {
    let mut buf = BytesMut::new();
    msg.encode(&mut buf);
    buf.freeze()
}

pub(super) fn message_seeds() -> Vec<Vec<u8>> {
    let epoch = Epoch(1);
    let prev = Position::new(1, 1);
    let entry = Entry { position: prev, kind: 0, head: PAYLOAD.into(), sections: vec![PAYLOAD.into()] };
    let entries = || vec![entry.clone(); 2];
    let summary =
        HistorySummary { runs: vec![run(1, 4)], configs: vec![(Index(1), weighted())], ..HistorySummary::default() };
    let ack = ZabMsg::AckEpoch {
        epoch,
        sync: SyncId::default(),
        promised: true,
        repairing: Index(1),
        summary: summary.into(),
    };
    let mut seeds = vec![
        with_selector(0, encode(&RaftMsg::Suffix { term: epoch, last: prev, ctx: 1, prev, entries: entries() })),
        with_selector(1, encode(&PaxosMsg::Decided { prev, decided: Index(1), entries: entries() })),
        with_selector(2, encode(&ZabMsg::History { epoch, prev, entries: entries() })),
        with_selector(2, encode(&ack)),
        with_selector(3, ConfigEntry { config: weighted(), context: PAYLOAD.into() }.encode()),
    ];
    for selector in 0..3 {
        // Tries every message kind below 32.
        seeds.extend((0..32).filter_map(|kind| zero_filled(&[selector, kind], message)));
    }
    seeds
}

/// Four voters, of which one has a weight and a zone of its own.
pub(super) fn weighted() -> Configuration {
    let weights = [(NodeId(2), 2)].into();
    let zones = [(NodeId(2), Zone(1))].into();
    Configuration::of((1..=4).map(NodeId)).with_quorums(QuorumSystem { weights, zones, ..QuorumSystem::default() })
}

/// Selector 0 pairs the hard state with an intact log, 1 with a corrupt one. The state's own tag selects the protocol.
pub(super) fn hard_state(input: &[u8]) -> bool {
    let (selector, state) = select(input);
    let (runs, holes) = match selector {
        0 => (vec![run(1, 9)], vec![]),
        1 => (vec![run(1, 4), run(7, 9)], vec![(Index(5), Index(6))]),
        _ => return saved_state(state.to_vec()),
    };
    let from = Recovered { state: Some(state), runs, holes, ..Recovered::default() };
    Cap::RECOVERY.check(input.len(), || recovers::<Raft>(&from) || recovers::<Paxos>(&from) || recovers::<Zab>(&from))
}

fn recovers<P: Protocol>(from: &Recovered) -> bool {
    // The next election must not overflow the recovered epoch.
    P::recover(config(), Nanos::ZERO, from.clone()).map(|replica| replica.view().epoch.next()).is_ok()
}

/// The layout is a version byte, the state's checksum, three `u64`, the configuration's length at byte 29, the
/// configuration from byte 33 on, and the state.
fn saved_state(mut saved: Vec<u8>) -> bool {
    if let Some(state) = len_at(&saved, 29).and_then(|config_len| saved.get(33 + config_len..)) {
        let crc = crc_of(&[state]);
        seal(&mut saved, 1, crc);
    }
    Cap::RECOVERY.check(saved.len(), || {
        let limits = ReplicaConfig::default();
        let log = Recovered::default();
        Replica::<Raft, _>::recover(config(), limits, Nanos::ZERO, log, Stateless, Some(saved.into())).is_ok()
    })
}

pub(super) fn hard_state_seeds() -> Vec<Vec<u8>> {
    // Forcing a new configuration is the shortest public way to a hard state.
    let forced = |protocol: ProtocolKind| {
        let from = Recovered { formed: Some(weighted()), ..Recovered::default() };
        let forced = protocol.force_sole_voter(GroupId(0), from, NodeId(9), Bytes::new()).unwrap();
        with_selector(0, forced.batch.unwrap().state.unwrap())
    };
    let mut seeds = Vec::from(ProtocolKind::ALL.map(forced));
    let config = ConfigEntry { config: weighted(), context: Bytes::new() }.encode();
    let version_and_crc = [1; 5];
    let descriptor = [1, 2, 1].map(u64::to_le_bytes).concat();
    let saved = [&version_and_crc[..], &descriptor, &(config.len() as u32).to_le_bytes(), &config, PAYLOAD.as_bytes()];
    seeds.push(with_selector(2, saved.concat()));
    seeds
}

fn config() -> Config {
    Config::new(GroupId(0), NodeId(1), 1)
}

const fn run(first: u64, last: u64) -> EpochRange {
    EpochRange { epoch: Epoch(1), first: Index(first), last: Index(last) }
}

struct Stateless;

impl App for Stateless {
    type Response = ();
    type Query = ();
    type QueryResult = ();

    fn apply(&mut self, _: &Entry) {}

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> impl FnOnce() -> Bytes + Send + 'static {
        Bytes::new
    }

    fn restore(&mut self, _: Bytes) -> Result<(), AppError> {
        Ok(())
    }
}
