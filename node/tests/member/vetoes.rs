//! A plain store in transactions under faults, while the callers run two versions of its code.

use triune_kv::internal::{mvcc, store as kv};
use triune_member::api::{Call, RequestError, RequestId};
use triune_member::store::{
    Draft, Plain, PlainQuery, PlainRejection, PlainReply, PlainRun, PlainStore, PlainWrites, Rows,
};
use triune_member::testing::MemberLimits;
use triune_member::{Error, ErrorKind};
use triune_sim::Rng;
use triune_transport::{Channel, Nanos};

use crate::kit::{Cluster, get, value_of};
use crate::stock::{Change, Stock, StockError};
use crate::typed::Reply;

/// A transaction that writes a key and reserves units.
struct Order {
    key: String,
    units: u64,
    /// The key-value store rejects an unknown lease, possibly after the stock has accepted its part.
    lease: i64,
    member: usize,
    run: PlainRun,
    /// The last attempt, with the error of the store's code.
    sent: Option<(RequestId, Option<RequestError>)>,
}

#[test]
fn the_stock_matches_the_orders_under_faults() {
    let seeds = std::env::var("SEED").map_or_else(|_| Vec::from_iter(0..12_u64), |seed| vec![seed.parse().unwrap()]);
    let mut vetoes = Vec::new();
    let mut repeats = 0;
    for seed in seeds {
        println!("SEED={seed}");
        let mut c = cluster(if seed % 2 == 1 { 2 } else { 0 });
        let stocking = draft(&mut c, 0, &run_of::<Stock>(0, vec![Change::Add(UNITS)])).unwrap();
        c.call(0, Call::write(stocking.op)).unwrap();
        let orders = order_under_faults(&mut c, &mut Rng::new(seed));
        repeats += orders.iter().map(|order| order.run.attempt).sum::<u32>();
        vetoes.extend(check_orders(&mut c, &orders));
    }
    assert!(repeats > 0, "no entry was stale");
    for expected in [StockError::Spoiled, StockError::SoldOut(0)] {
        assert!(
            vetoes.iter().any(|veto| veto.downcast_ref::<StockError>() == Some(&expected)),
            "no veto was {expected:?}"
        );
    }
}

/// A later version of [`Stock`]. It counts the reservations in a new row, and has a new rule.
struct NewStock;

impl PlainStore for NewStock {
    type Op = Change;
    type Query = ();
    type Reply = u64;
    type Error = StockError;

    const ID: u8 = Stock::ID;

    fn apply(rows: &mut Rows, change: Change) -> Result<u64, StockError> {
        Stock::check(rows, &change)?;
        let count = rows.scan("reservation/").count();
        if count >= 15 {
            return Err(StockError::Spoiled);
        }
        rows.insert(format!("reservation/{count}"), "")?;
        Stock::apply(rows, change)
    }

    fn read(rows: &Rows, (): ()) -> Result<u64, StockError> {
        Stock::read(rows, ())
    }
}

/// Its log is short, so that a lagging member can need a snapshot.
fn cluster(data_groups: u32) -> Cluster {
    let mut c = Cluster::with(3, MemberLimits::default(), 800);
    c.settle();
    c.with_data_groups(data_groups)
}

fn order_under_faults(c: &mut Cluster, rng: &mut Rng) -> Vec<Order> {
    let mut orders = Vec::new();
    for _round in 0..15 {
        for _ in 0..4 {
            orders.push(new_order(rng, orders.len() as u64 + 1));
        }
        for order in &mut orders {
            if order.sent.is_none() || is_stale(c, order) {
                send(c, rng, order);
                c.run_for(Nanos::from_millis(rng.below(10)));
            }
        }
        // The last orders are still in flight.
        let victim = rng.index(3).unwrap();
        match rng.below(4) {
            0 => {
                c.stop(victim);
                c.start(victim);
            }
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

fn new_order(rng: &mut Rng, number: u64) -> Order {
    let units = 1 + rng.below(3);
    let mut steps = vec![Change::Reserve(1); units as usize];
    if rng.below(5) == 0 {
        steps.push(Change::Spoil);
    }
    let run = if rng.below(2) == 0 { run_of::<Stock>(number, steps) } else { run_of::<NewStock>(number, steps) };
    let lease = if rng.below(5) == 0 { 99 } else { 0 };
    Order { key: format!("order/{number}"), units, lease, member: rng.index(3).unwrap(), run, sent: None }
}

/// Makes one attempt, unless the member cannot run the code now.
fn send(c: &mut Cluster, rng: &mut Rng, order: &mut Order) {
    if let Some((request, _)) = order.sent.take() {
        c.nodes[order.member].answers.remove(&request);
        order.run.attempt += 1;
    }
    let Some(Draft { op, replies }) = draft(c, order.member, &order.run) else { return };
    let put = mvcc::PutOp { key: order.key.clone().into(), lease: order.lease, ..Default::default() };
    let row = kv::Op::Txn(mvcc::TxnOp { success: vec![mvcc::Request::Put(put).into()], ..Default::default() });
    let mut ops = vec![op.into(), row.into()];
    rng.shuffle(&mut ops);
    order.sent = Some((c.ask(order.member, Call::commit(ops)), replies.err()));
}

fn is_stale(c: &Cluster, order: &Order) -> bool {
    let answer = order.sent.as_ref().and_then(|(request, _)| c.nodes[order.member].answers.get(request));
    answer.is_some_and(|(_, result)| *result == Err(RequestError::own(PlainRejection::Stale)))
}

/// Checks that each reply was true, and that exactly the stored orders have taken units. Returns the vetoes.
fn check_orders(c: &mut Cluster, orders: &[Order]) -> Vec<Error> {
    let mut vetoes = Vec::new();
    let mut sold = 0_u64;
    for Order { key, units, member, sent, .. } in orders {
        let is_stored = value_of(c.call(0, get(key))).is_some();
        if is_stored {
            sold += units;
        }
        let Some((request, veto)) = sent else { continue };
        match c.nodes[*member].answers.remove(request).map(|(_, result)| result) {
            Some(Ok(_)) => assert!(is_stored && veto.is_none(), "{key} was acknowledged and lost, or vetoed"),
            Some(Err(error)) if ErrorKind::from(&error) != ErrorKind::OutcomeUnknown => {
                assert!(!is_stored, "{key} is stored after: {error}");
                if error.as_own() == Some(&PlainRejection::Vetoed) {
                    vetoes.push(veto.clone().unwrap().into());
                }
            }
            _ => {}
        }
    }
    for n in 0..3 {
        assert_eq!(units_left(c, n) + sold, UNITS);
    }
    c.check_digests();
    vetoes
}

fn run_of<S: PlainStore<Op = Change>>(call: u64, changes: Vec<Change>) -> PlainRun {
    let mut writes = PlainWrites::default();
    for change in changes {
        writes.push::<S>(change);
    }
    PlainRun { writes, call, attempt: 0, is_linearizable: false }
}

fn draft(c: &mut Cluster, n: usize, run: &PlainRun) -> Option<Draft> {
    let Reply::Other(reply) = c.call(n, Call::read_local::<Plain>(run.clone().into())).ok()? else { panic!("no run") };
    let Some(PlainReply::Draft(draft)) = reply.downcast() else { panic!("no draft") };
    Some(draft)
}

fn units_left(c: &mut Cluster, n: usize) -> u64 {
    let reply = c.call(n, Call::read::<Plain>(PlainQuery::read::<Stock>(()))).unwrap();
    let Reply::Other(reply) = reply else { panic!("not the stock") };
    PlainReply::read_result::<Stock>(reply).unwrap()
}

const UNITS: u64 = 40;
