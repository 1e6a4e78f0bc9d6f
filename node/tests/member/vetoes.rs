//! A plain store in transactions: its veto under faults, and a replica that cannot decode its writes.

use triune_kv::internal::{mvcc, store as kv};
use triune_member::api::{Call, Fatal, RequestId};
use triune_member::codec::Json;
use triune_member::store::{Op, Plain, PlainOp, PlainReply, PlainStore, PlainWrite, RowError, Rows};
use triune_member::testing::MemberLimits;
use triune_member::{Error, ErrorKind};
use triune_sim::Rng;
use triune_transport::{Channel, Nanos};

use crate::kit::{Cluster, get, value_of};
use crate::stock::{Change, Stock, StockError};
use crate::typed::{Reply, StoreLimits};

/// A transaction that writes a key and reserves units.
struct Order {
    key: String,
    units: u64,
    member: usize,
    request: RequestId,
}

#[test]
fn the_stock_matches_the_orders_under_faults() {
    let seeds = std::env::var("SEED").map_or_else(|_| Vec::from_iter(0..12_u64), |seed| vec![seed.parse().unwrap()]);
    let mut vetoes = Vec::new();
    for seed in seeds {
        println!("SEED={seed}");
        let mut c = cluster(if seed % 2 == 1 { 2 } else { 0 });
        c.call(0, Call::write(changes(&[Change::Add(UNITS)]))).unwrap();
        let orders = order_under_faults(&mut c, &mut Rng::new(seed));
        vetoes.extend(check_orders(&mut c, &orders));
    }
    for expected in [StockError::Spoiled, StockError::SoldOut(0)] {
        assert!(
            vetoes.iter().any(|veto| veto.downcast_ref::<StockError>() == Some(&expected)),
            "no veto was {expected:?}"
        );
    }
}

#[test]
fn a_replica_that_cannot_decode_a_write_stops_until_it_is_upgraded() {
    let mut c = cluster(0);
    let leader = c.leader().unwrap();
    let old = c.a_follower();
    restart_with::<OldStock>(&mut c, old);
    c.call(leader, Call::write(changes(&[Change::Add(5)]))).unwrap();
    c.run_until(|c| c.nodes[old].fatal.is_some());
    assert!(matches!(c.nodes[old].fatal, Some(Fatal::UnknownOperation { op: 1_007, .. })));

    restart_with::<Stock>(&mut c, old);
    assert_eq!(units_left(&mut c, old), 5);
}

/// An earlier version of [`Stock`], with another type of write.
struct OldStock;

impl PlainStore for OldStock {
    type Op = u64;
    type Codec = Json;
    type Query = ();
    type Reply = ();
    type Error = RowError;

    const ID: u8 = Stock::ID;

    fn apply(rows: &mut Rows, units: u64) -> Result<(), RowError> {
        rows.insert_json("units", &units)
    }

    fn read(_: &Rows, (): ()) -> Result<(), RowError> {
        Ok(())
    }
}

/// Its log is short, so that a lagging member can need a snapshot.
fn cluster(data_groups: u32) -> Cluster {
    let mut c = Cluster::with(3, MemberLimits::default(), 4);
    for n in 0..3 {
        restart_with::<Stock>(&mut c, n);
    }
    c.settle();
    c.with_data_groups(data_groups)
}

fn restart_with<S: PlainStore>(c: &mut Cluster, n: usize) {
    c.stop(n);
    c.stores = StoreLimits::default().list().with::<Plain<S>>(());
    c.start(n);
}

fn order_under_faults(c: &mut Cluster, rng: &mut Rng) -> Vec<Order> {
    let mut orders = Vec::new();
    for _round in 0..15 {
        for _ in 0..4 {
            orders.push(order(c, rng, format!("order/{}", orders.len())));
            c.run_for(Nanos::from_millis(rng.below(3)));
        }
        // The last orders are still in flight.
        let victim = rng.index(3).unwrap();
        match rng.below(4) {
            0 => restart_with::<Stock>(c, victim),
            1 => c.cut = c.nodes.iter().map(|node| (c.nodes[victim].id, node.id)).collect(),
            2 => c.duplicate_frames(Channel::Forward),
            _ => c.cut.clear(),
        }
        c.run_for(Nanos::from_millis(rng.below(3_000)));
        c.check_digests();
    }
    c.cut.clear();
    c.run_for(Nanos::from_secs(20));
    orders
}

fn order(c: &mut Cluster, rng: &mut Rng, key: String) -> Order {
    let units = 1 + rng.below(3);
    let mut steps = vec![Change::Reserve(1); units as usize];
    if rng.below(5) == 0 {
        steps.push(Change::Spoil);
    }
    // The key-value store rejects an unknown lease, possibly after the stock has accepted its part.
    let lease = if rng.below(5) == 0 { 99 } else { 0 };
    let put = mvcc::Request::Put(mvcc::PutOp { key: key.clone().into(), lease, ..Default::default() });
    let row = kv::Op::Txn(mvcc::TxnOp { success: vec![put.into()], ..Default::default() });
    let mut ops = vec![changes(&steps), row.into()];
    rng.shuffle(&mut ops);
    let member = rng.index(3).unwrap();
    Order { key, units, member, request: c.ask(member, Call::commit(ops)) }
}

/// Checks that each reply was true, and that exactly the stored orders have taken units. Returns the definite errors.
fn check_orders(c: &mut Cluster, orders: &[Order]) -> Vec<Error> {
    let mut errors = Vec::new();
    let mut sold = 0_u64;
    for Order { key, units, member, request } in orders {
        let is_stored = value_of(c.call(0, get(key))).is_some();
        if is_stored {
            sold += units;
        }
        match c.nodes[*member].answers.remove(request).map(|(_, result)| result.map_err(Error::from)) {
            Some(Ok(_)) => assert!(is_stored, "{key} was acknowledged and lost"),
            Some(Err(error)) if error.kind() != ErrorKind::OutcomeUnknown => {
                assert!(!is_stored, "{key} is stored after: {error}");
                errors.push(error);
            }
            _ => {}
        }
    }
    for n in 0..3 {
        assert_eq!(units_left(c, n) + sold, UNITS);
    }
    c.check_digests();
    errors
}

fn changes(changes: &[Change]) -> Op {
    let success = changes.iter().map(|change| PlainWrite::<Stock>::new(change).unwrap()).collect();
    PlainOp::<Stock> { success, failure: Vec::new() }.into()
}

fn units_left(c: &mut Cluster, n: usize) -> u64 {
    let Reply::Other(reply) = c.call(n, Call::read::<Plain<Stock>>(())).unwrap() else { panic!("not the stock") };
    reply.downcast::<PlainReply<u64>>().unwrap().into_last()
}

const UNITS: u64 = 40;
