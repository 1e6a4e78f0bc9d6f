//! Generates the requests of each workload from a seed.

use bytes::Bytes;
use clap::ValueEnum;
use triune_kv::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use triune_kv::pb::etcdserverpb::request_op::Request;
use triune_kv::pb::etcdserverpb::{
    Compare, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};

use super::Options;
use super::keys::{PREFIX, PREFIX_END, RANGE, key};
use super::wire::{CallError, Connection, frame};

/// The kind of load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Workload {
    /// Puts on random keys
    Put,
    /// Linearizable reads of random keys
    Get,
    /// Serializable reads of random keys, served without a quorum
    GetSerializable,
    /// Transactions with one successful compare and one put
    Txn,
    /// The same transactions with an entry in cache database 0 and a record in the topic "bench"; Triune only
    Commit,
    /// Linearizable reads and puts, see --read-percent
    Mixed,
    /// One put of every key, in scattered order; see --txn-ops
    Load,
    /// Puts that many watchers see; latency is from the put to each watcher
    Watch,
    /// Reads of all keys in one request; run the load workload first
    List,
    /// Watches that divide the keys among them and start --keys revisions back; latency is the time to catch up; run
    /// the load workload first
    Resume,
}

impl Workload {
    /// The name as on the command line.
    pub(super) fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Whether the keys must be written before the measurement.
    pub(super) fn reads(self) -> bool {
        matches!(self, Self::Get | Self::GetSerializable | Self::Mixed)
    }
}

/// Generates the requests of one client.
pub(super) struct Source {
    workload: Workload,
    keys: u32,
    read_percent: u32,
    txn_ops: u32,
    watchers: u32,
    value: Bytes,
    random: Random,
}

/// One request, encoded before timing starts.
pub(super) enum Call {
    Range(Bytes),
    Put(Bytes),
    Txn(Bytes),
    List { keys: u32 },
    Resume { watchers: u32, keys: u32 },
}

/// The count of a `RangeResponse`. Decoding a million pairs would take CPU time from the servers.
#[derive(prost::Message)]
struct RangeCount {
    #[prost(int64, tag = "4")]
    count: i64,
}

impl Source {
    pub(super) fn new(options: &Options, value: Bytes, seed: u64) -> Self {
        let &Options { workload, keys, read_percent, txn_ops, watchers, .. } = options;
        Self { workload, keys, read_percent, txn_ops, watchers, value, random: Random::new(seed) }
    }

    /// Builds a request. `number` counts the requests of all clients in this phase.
    pub(super) fn next(&mut self, number: u64) -> Call {
        let key = key(self.random.below(self.keys));
        match self.workload {
            Workload::Load => self.load(number),
            Workload::Put | Workload::Watch => self.put(key),
            Workload::List => Call::List { keys: self.keys },
            Workload::Resume => Call::Resume { watchers: self.watchers, keys: self.keys },
            Workload::Get => get(key),
            Workload::GetSerializable => get_serializable(key),
            Workload::Txn => self.txn(key, &[]),
            Workload::Commit => self.txn(key, &[".triune/cache/0/", ".triune/mq/bench//"]),
            Workload::Mixed if self.random.below(100) < self.read_percent => get(key),
            Workload::Mixed => self.put(key),
        }
    }

    fn put(&self, key: Bytes) -> Call {
        put(key, self.value.clone())
    }

    /// The puts of one request of the load workload.
    fn load(&self, number: u64) -> Call {
        let ops = u64::from(self.txn_ops);
        let keys = u64::from(self.keys);
        if ops == 1 {
            return self.put(key(scattered(number, self.keys)));
        }
        let part = (number * ops..keys.min((number + 1) * ops)).map(|number| key(scattered(number, self.keys)));
        let put = |key| PutRequest { key, value: self.value.clone(), ..PutRequest::default() };
        let success = part.map(|key| RequestOp { request: Some(Request::RequestPut(put(key))) }).collect();
        Call::Txn(frame(&TxnRequest { compare: Vec::new(), success, failure: Vec::new() }))
    }

    /// Builds a transaction that puts `key`, also under the reserved prefixes of `other_stores`.
    ///
    /// The compare always succeeds: even a missing key has a create revision (0) above -1.
    fn txn(&self, key: Bytes, other_stores: &[&str]) -> Call {
        let compare = Compare {
            result: CompareResult::Greater.into(),
            target: CompareTarget::Create.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::CreateRevision(-1)),
            range_end: Bytes::new(),
        };
        let keys = other_stores.iter().map(|prefix| [prefix.as_bytes(), &key].concat().into()).chain([key.clone()]);
        let puts = keys.map(|key| PutRequest { key, value: self.value.clone(), ..PutRequest::default() });
        let success = puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) }).collect();
        Call::Txn(frame(&TxnRequest { compare: vec![compare], success, failure: Vec::new() }))
    }
}

impl Call {
    /// Sends the request and validates the response.
    pub(super) async fn send(self, connection: &Connection) -> Result<(), CallError> {
        match self {
            Self::Put(bytes) => connection.unary::<PutResponse>(PUT, bytes).await.map(drop),
            Self::Range(bytes) => match connection.unary::<RangeResponse>(RANGE, bytes).await?.kvs.len() {
                1 => Ok(()),
                _ => Err(CallError::Malformed("a key that was written is missing")),
            },
            Self::List { keys } => {
                let all = RangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), ..RangeRequest::default() };
                match connection.unary::<RangeCount>(RANGE, frame(&all)).await?.count >= keys.into() {
                    true => Ok(()),
                    false => Err(CallError::Malformed("keys are missing; run the load workload first")),
                }
            }
            Self::Resume { watchers, keys } => Box::pin(super::resume::resume(connection, watchers, keys)).await,
            Self::Txn(bytes) => match connection.unary::<TxnResponse>(TXN, bytes).await?.succeeded {
                true => Ok(()),
                false => Err(CallError::Malformed("a compare that always holds failed")),
            },
        }
    }
}

pub(super) fn put(key: Bytes, value: Bytes) -> Call {
    Call::Put(frame(&PutRequest { key, value, ..PutRequest::default() }))
}

fn get(key: Bytes) -> Call {
    Call::Range(frame(&RangeRequest { key, ..RangeRequest::default() }))
}

fn get_serializable(key: Bytes) -> Call {
    Call::Range(frame(&RangeRequest { key, serializable: true, ..RangeRequest::default() }))
}

/// Permutes `0..keys` by multiplying with a number that is coprime to `keys`.
fn scattered(number: u64, keys: u32) -> u32 {
    // A prime above any `keys` has no common divisor with it.
    const PRIME: u64 = 2_654_435_761;
    let at = u128::from(number) * u128::from(PRIME) % u128::from(keys);
    u32::try_from(at).expect("a remainder below a u32")
}

/// SplitMix64: small, seeded, good enough to choose keys.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound`, by multiplication (Lemire): the bias is below 2⁻³².
    pub(super) fn below(&mut self, bound: u32) -> u32 {
        let high = (self.next() >> 32) * u64::from(bound);
        u32::try_from(high >> 32).expect("a product of two u32, shifted by 32")
    }
}

const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_stay_below_their_bound_and_reach_it() {
        let mut random = Random::new(1);
        let mut seen = [false; 7];
        for _ in 0..1_000 {
            seen[random.below(7) as usize] = true;
        }
        assert_eq!(seen, [true; 7]);
    }

    #[test]
    fn a_load_meets_every_key_once() {
        for keys in [1, 2, 1_000, 1_024, 99_999] {
            let mut seen = vec![false; keys as usize];
            for number in 0..u64::from(keys) {
                assert!(!std::mem::replace(&mut seen[scattered(number, keys) as usize], true), "{number} of {keys}");
            }
        }
    }

    #[test]
    fn one_seed_makes_one_sequence() {
        let sequence = |seed| {
            let mut random = Random::new(seed);
            [random.next(), random.next(), random.next()]
        };
        assert_eq!(sequence(9), sequence(9));
        assert_ne!(sequence(9), sequence(10));
    }
}
