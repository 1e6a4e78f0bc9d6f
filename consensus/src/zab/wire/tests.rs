//! Tests that Zab's messages survive their encoding, and that corrupt ones are rejected.

use proptest::prelude::*;
use triune_transport::NodeId;

use super::*;
use crate::SnapshotDescriptor;

fn position() -> impl Strategy<Value = Position> {
    (0..1_u64 << 40, 0..1_u64 << 40).prop_map(|(epoch, index)| Position::new(epoch, index))
}

fn bytes() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn sync() -> impl Strategy<Value = SyncId> {
    any::<(u64, u64)>().prop_map(|(boot, count)| SyncId(RoundId { boot, count }))
}

fn config() -> impl Strategy<Value = Configuration> {
    let nodes = || prop::collection::btree_set((1..9_u64).prop_map(NodeId), 0..5);
    (nodes(), nodes()).prop_map(|(voters, learners)| Configuration { voters, learners, ..Configuration::default() })
}

fn with_entries() -> impl Strategy<Value = ZabMsg> {
    let entry = (any::<u8>(), bytes(), prop::collection::vec(bytes(), 0..4));
    (0..4_u8, position(), sync(), prop::collection::vec(entry, 1..5)).prop_map(|(which, prev, sync, entries)| {
        let entries = entries.into_iter().zip(prev.index.0 + 1..).map(|((kind, head, sections), index)| Entry {
            position: Position { epoch: prev.epoch, index: Index(index) },
            kind,
            head,
            sections,
        });
        let (epoch, commit, entries) = (prev.epoch.next(), prev.index, entries.collect());
        match which {
            0 => ZabMsg::Propose { epoch, sync, prev, commit, entries },
            1 => ZabMsg::Inform { epoch, sync, prev, entries },
            2 => ZabMsg::Diff { epoch, sync, prev, entries },
            _ => ZabMsg::History { epoch, prev, entries },
        }
    })
}

fn ack_epoch() -> impl Strategy<Value = ZabMsg> {
    let runs = prop::collection::vec((0..9_u64, 1..9_u64), 0..6);
    (position(), runs, sync(), (any::<bool>(), 0..3_u64), prop::collection::vec(config(), 1..3)).prop_map(
        |(committed, runs, sync, (promised, repairing), configs)| {
            let mut last = committed;
            let runs = runs.into_iter().map(|(later, more)| {
                let run = EpochRange {
                    epoch: Epoch(last.epoch.0 + later),
                    first: last.index.next(),
                    last: Index(last.index.0 + more),
                };
                last = Position { epoch: run.epoch, index: run.last };
                run
            });
            let runs: Vec<EpochRange> = runs.collect();
            let configs = configs.into_iter().zip(3..).map(|(config, at)| (Index(at), config)).collect();
            let summary = HistorySummary { current: last.epoch, last, committed, runs, configs };
            ZabMsg::AckEpoch {
                epoch: last.epoch.next(),
                sync,
                promised,
                repairing: Index(repairing),
                summary: Box::new(summary),
            }
        },
    )
}

fn offer() -> impl Strategy<Value = ZabMsg> {
    (position(), config(), any::<u64>()).prop_map(|(position, config, bytes)| {
        let descriptor = SnapshotDescriptor { position, config, config_index: position.index };
        ZabMsg::Offer { epoch: position.epoch, meta: Box::new(SnapshotMeta { descriptor, bytes, crc: 7 }) }
    })
}

fn small() -> impl Strategy<Value = ZabMsg> {
    (0..17_u8, position(), sync(), any::<bool>(), any::<u64>(), bytes()).prop_map(
        |(which, last, sync, flag, n, data)| {
            let (epoch, index, round) = (last.epoch, last.index, sync.0);
            match which {
                0 => ZabMsg::Look { round, transfer: flag },
                1 => {
                    let in_force = Box::new((index, Configuration::of([NodeId(3)])));
                    ZabMsg::Cepoch { round, accepted: epoch, in_force }
                }
                2 => ZabMsg::NewEpoch { epoch, lifted: flag },
                3 => ZabMsg::Outdated { accepted: epoch },
                4 => ZabMsg::Pull { epoch, after: last, kind: PullKind::Probe },
                5 => ZabMsg::Trunc { epoch, sync, to: last },
                6 => ZabMsg::NewLeader { epoch, sync, last, round: n },
                7 => ZabMsg::AckLeader { epoch, sync, last: index },
                8 => ZabMsg::UpToDate { epoch, sync, commit: index },
                9 => ZabMsg::Ack { epoch, sync, index },
                10 => ZabMsg::Commit { epoch, sync, commit: index },
                11 => {
                    let leader_phase = if flag { LeaderPhase::Established } else { LeaderPhase::Elected };
                    ZabMsg::Ping { epoch, leader_phase, round, sync, matched: index, lease: Nanos(n) }
                }
                12 => ZabMsg::Pong { epoch, round, vote_delay: Nanos(n), commit: index },
                13 => ZabMsg::SyncReply { ctx: round, index },
                14 => ZabMsg::Lead { epoch },
                15 => ZabMsg::Chunk { epoch, position: last, offset: n, data },
                _ => ZabMsg::ChunkReply { epoch, position: last, upto: n },
            }
        },
    )
}

fn any_message() -> impl Strategy<Value = ZabMsg> {
    prop_oneof![with_entries(), ack_epoch(), offer(), small()]
}

fn encoded(msg: &ZabMsg) -> Bytes {
    let mut buf = BytesMut::new();
    msg.encode(&mut buf);
    buf.freeze()
}

proptest! {
    #[test]
    fn encoding_round_trips(msg in any_message()) {
        prop_assert_eq!(ZabMsg::decode(encoded(&msg)), Ok(msg));
    }

    #[test]
    fn a_truncated_message_is_rejected(msg in any_message(), cut in any::<prop::sample::Index>()) {
        let bytes = encoded(&msg);
        prop_assert!(ZabMsg::decode(bytes.slice(..cut.index(bytes.len()))).is_err());
    }

    #[test]
    fn a_message_with_trailing_bytes_is_rejected(msg in any_message()) {
        let bytes = [&encoded(&msg)[..], &[0]].concat();
        prop_assert!(ZabMsg::decode(bytes.into()).is_err());
    }

    #[test]
    fn garbage_never_panics(kind in 0..27_u8, garbage in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut bytes = vec![kind];
        bytes.extend(garbage);
        let _ = ZabMsg::decode(Bytes::from(bytes));
    }

    #[test]
    fn a_flipped_bit_never_panics(msg in any_message(), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let mut bytes = encoded(&msg).to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        if let Ok(read) = ZabMsg::decode(bytes.into()) {
            prop_assert_eq!(ZabMsg::decode(encoded(&read)), Ok(read), "a decoded message encodes to the same bytes");
        }
    }
}

#[test]
fn a_count_beyond_the_input_allocates_nothing() {
    let (epoch, prev) = (Epoch(1), Position::ZERO);
    let mut bytes = encoded(&ZabMsg::History { epoch, prev, entries: Vec::new() }).to_vec();
    let at = bytes.len() - 4;
    bytes.truncate(at);
    bytes.extend_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(ZabMsg::decode(Bytes::from(bytes)), Err(WireError::Truncated));
}
