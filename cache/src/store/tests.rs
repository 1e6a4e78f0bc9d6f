//! The cache's plug: conformance, and the leader's sweep. The commands are tested in the cache's crate.

use bytes::Bytes;
use triune_member::store::{Rng, conformance};

use super::*;
use crate::txn::{self, Compare, Test, Txn};

fn batch(commands: String) -> Batch {
    Batch { db: 8, commands: commands.into(), ..Batch::default() }
}

fn draw(rng: &mut Rng) -> Op {
    let (key, n) = (["a", "b", "l", "s"][rng.draw() as usize % 4], rng.draw() % 20);
    let commands = match rng.draw() % 9 {
        0 => return Op::Expire(1),
        1 => {
            let (push, pop) = (["RPUSH", key, "x"].map(Bytes::from), ["SPOP", "s"].map(Bytes::from));
            let steps = [&push[..], &pop].map(|args| txn::Step::command(8, args).unwrap());
            return Op::Txn(Txn { bytes_max: 900, ..Txn::new(vec![], steps.into(), vec![]) });
        }
        2 => {
            let compare = Compare::new(8, "a".into(), Test::Less, "5".into());
            let success =
                vec![txn::Step::set(8, "b".into(), n.to_string().into(), Some(n)), txn::Step::get(8, key.into())];
            return Op::Txn(Txn::new(vec![compare], success, vec![txn::Step::delete(8, key.into())]));
        }
        3 => format!("INCRBY a {n}\n"),
        4 => format!("RPUSH l {n} x\nLREM l 1 x\n"),
        5 => format!("SADD s {n} x{n}\nSPOP s\n"),
        6 => format!("PEXPIRE {key} {n}\n"),
        7 => "XADD x MAXLEN 1 * f v\nXGROUP CREATE x g 0\nXREADGROUP GROUP g c STREAMS x >\nXAUTOCLAIM x g d 0 0\n"
            .into(),
        _ => "BLPOP l 0\nRENAME a b\n".to_owned(),
    };
    Op::Batch(Batch { bytes_max: 900, revision: if n == 0 { Batch::REVISION } else { 0 }, ..batch(commands) })
}

#[test]
fn the_cache_conforms() {
    let everything = batch("MGET a b\nPTTL b\nLRANGE l 0 -1\nSMEMBERS s\nKEYS *\nDBSIZE\nXINFO STREAM x FULL\n".into());
    let versions = Query::Versions { db: 8, keys: ["a", "b", "l", "s"].map(Bytes::from).into() };
    conformance::run::<CacheStore>(draw, &[Query::Batch { batch: everything, now_ms: 0 }, versions]);
}

#[test]
fn a_new_leader_learns_the_time_with_one_sweep_and_then_waits_for_the_deadline() {
    let (mut durable, mut sweeper, at) = (Durable::default(), Sweeper::default(), Nanos::from_millis);
    assert_eq!(sweeper.next_tick(&durable), None);
    durable.apply(&batch("SET a 1 PXAT 9999\n".into()), Stamp { now_ms: 1_000, seed: 1 }, false);

    let op = sweeper.tick(at(50), &durable).unwrap();
    assert_eq!(sweeper.next_tick(&durable), Some(at(1_050)), "a lost proposal is repeated");
    durable.expire(Stamp { now_ms: 7_000, seed: 2 }, 1);
    sweeper.applied(at(60), &op);
    assert_eq!(sweeper.tick(at(3_059), &durable), None);
    assert_eq!(sweeper.tick(at(3_060), &durable), Some(op));
}
