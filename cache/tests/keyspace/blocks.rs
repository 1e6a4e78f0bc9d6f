//! Lists and streams in blocks: they equal plain models wherever blocks begin, and take little more than their payload.

use std::collections::{BTreeMap, VecDeque};

use triune_cache::internal::Batch;
use triune_cache::testing::ReplyPolicy;
use triune_sim::Rng;

use crate::costs::{allocated_bytes, live_bytes};
use crate::durable::{Replica, STAMP, batch};
use crate::{Client, readable, request, seeds};

/// Two replicas. One is reloaded from its rows now and then, so its blocks begin elsewhere.
#[derive(Default)]
struct Pair {
    steady: Replica,
    reloaded: Replica,
}

impl Pair {
    fn run(&mut self, command: &str) -> String {
        let batch = Batch { commands: request(&command.split(' ').collect::<Vec<_>>()).into(), ..batch("") };
        let replies = self.steady.state.apply(&batch, STAMP, ReplyPolicy::Collect);
        assert!(replies == self.reloaded.state.apply(&batch, STAMP, ReplyPolicy::Collect), "{command:.60}");
        readable(&replies.bytes)
    }

    fn reload(&mut self) {
        self.steady.flush();
        self.reloaded.restart();
        assert!(self.steady.rows == self.reloaded.rows, "the rows differ");
        assert_eq!(self.steady.state.digest(), self.reloaded.state.digest());
        self.run("MEMORY USAGE k");
    }
}

/// A short element, or in `long_percent` of the cases one of a length at which the layout changes.
fn element(rng: &mut Rng, long_percent: u64) -> String {
    let name = rng.below(500).to_string();
    let len =
        if rng.below(100) < long_percent { *rng.pick(&[63, 64, 126, 1024, 1025, 1025, 1100]).unwrap() } else { 0 };
    name.clone() + &"x".repeat(usize::saturating_sub(len, name.len()))
}

fn bulk(text: &str) -> String {
    format!("${} {text}", text.len())
}

fn array(items: impl Iterator<Item = String>) -> String {
    let items: Vec<_> = items.collect();
    format!("*{} {}", items.len(), items.join(" ")).trim_end().into()
}

/// Makes one random change to the list and to its model, which must not be empty.
fn change_list(pair: &mut Pair, model: &mut VecDeque<String>, rng: &mut Rng, long_percent: u64) {
    let index = rng.index(model.len()).unwrap();
    let old = model[index].clone();
    let new = element(rng, long_percent);
    let count = 1 + rng.below(model.len() as u64 / 30 + 1) as usize;
    match rng.below(7) {
        0 => {
            pair.run(&format!("LSET k {index} {new}"));
            model[index] = new;
        }
        1 => {
            // So many insertions at one place use up the gap between its labels.
            let pivot = model.iter().position(|other| *other == old).unwrap();
            for _ in 0..rng.below(20) {
                let new = element(rng, long_percent);
                pair.run(&format!("LINSERT k AFTER {old} {new}"));
                model.insert(pivot + 1, new);
            }
        }
        2 => {
            pair.run(&format!("LREM k 0 {old}"));
            model.retain(|other| *other != old);
        }
        3 => assert!(pair.run(&format!("LPOP k {count}")) == array(model.drain(..count).map(|old| bulk(&old)))),
        4 => {
            let popped = model.drain(model.len() - count..).rev();
            assert!(pair.run(&format!("RPOP k {count}")) == array(popped.map(|old| bulk(&old))));
        }
        5 => {
            pair.run("LMOVE k k RIGHT LEFT");
            model.rotate_right(1);
        }
        _ => {
            let expected = array(model.iter().skip(index).take(count).map(|old| bulk(old)));
            assert!(pair.run(&format!("LRANGE k {index} {}", index + count - 1)) == expected);
        }
    }
}

#[test]
fn a_list_equals_its_model_while_it_grows_and_shrinks_and_after_a_reload() {
    // The longest list has three levels of branches.
    for (seed, (len, long_percent)) in seeds(4).zip([(70, 0), (300, 10), (6_000, 0), (5_000, 90)].into_iter().cycle()) {
        println!("seed {seed}");
        let mut pair = Pair::default();
        let mut model = VecDeque::new();
        let mut rng = Rng::new(seed);
        let mut is_growing = true;
        for step in 0.. {
            if is_growing {
                let new: Vec<_> = (0..len / 20).map(|_| element(&mut rng, long_percent)).collect();
                if rng.coin() {
                    pair.run(&format!("RPUSH k {}", new.join(" ")));
                    model.extend(new);
                } else {
                    pair.run(&format!("LPUSH k {}", new.join(" ")));
                    new.into_iter().for_each(|new| model.push_front(new));
                }
                is_growing = model.len() < len;
            } else if model.len() < 4 {
                break;
            } else {
                let cut = 1 + model.len() / 60;
                pair.run(&format!("LTRIM k {cut} {}", model.len() - cut - 1));
                model.truncate(model.len() - cut);
                model.drain(..cut);
            }
            change_list(&mut pair, &mut model, &mut rng, long_percent);
            if step % 16 == 0 {
                pair.reload();
                assert!(pair.run("LRANGE k 0 -1") == array(model.iter().map(|old| bulk(old))), "step {step}");
            }
        }
    }
}

#[test]
fn a_stream_equals_its_model_while_entries_come_and_go_and_after_a_reload() {
    let text = |id: u128| format!("{}-{}", id >> 64, id as u64);
    let entry = |(id, value): (&u128, &String)| format!("*2 {} *2 $1 f {}", bulk(&text(*id)), bulk(value));
    for seed in seeds(2) {
        let mut pair = Pair::default();
        let mut model = BTreeMap::new();
        let mut rng = Rng::new(seed);
        let mut ids = vec![0];
        for step in 0..100 {
            for _ in 0..rng.below(60) {
                let id =
                    ids[ids.len() - 1] + [1, 1, 1, 2, 1 << 63, (1 << 64) - 1, 1 << 64, 1 << 116][rng.below(8) as usize];
                let value = element(&mut rng, 20 * (seed % 2));
                pair.run(&format!("XADD k {} f {value}", text(id)));
                model.insert(id, value);
                ids.push(id);
            }
            for id in ids.iter().skip(rng.index(ids.len()).unwrap()).take(rng.below(30) as usize) {
                let expected = format!(":{}", u8::from(model.remove(id).is_some()));
                assert_eq!(pair.run(&format!("XDEL k {}", text(*id))), expected, "seed {seed}");
            }

            let [first, last] = [(); 2].map(|()| rng.pick(&ids).unwrap() + u128::from(rng.coin()));
            let range = || model.iter().filter(|(id, _)| (first..=last).contains(*id));
            let [from, to] = [first, last].map(text);
            assert!(pair.run(&format!("XRANGE k {from} {to} COUNT 99")) == array(range().take(99).map(entry)));
            assert!(pair.run(&format!("XREVRANGE k {to} {from} COUNT 99")) == array(range().rev().take(99).map(entry)));
            if step % 20 == 19 {
                let trimmed = pair.run(&format!("XTRIM k MINID {} {from}", if rng.coin() { "~" } else { "=" }));
                (0..trimmed[1..].parse().unwrap()).for_each(|_: usize| assert!(model.pop_first().unwrap().0 < first));
                pair.reload();
                assert!(pair.run("XRANGE k - +") == array(model.iter().map(entry)), "seed {seed}");
            }
        }
    }
}

/// Runs the commands in a new keyspace. Returns the memory that it holds, and what it reports.
fn memory_after(commands: impl Iterator<Item = String>) -> [usize; 2] {
    let mut client = Client::new(1);
    let before = live_bytes();
    commands.for_each(|command| assert!(!client.run(&command).starts_with('-')));
    [live_bytes().wrapping_sub(before), client.keyspace.stats().used_bytes as usize]
}

#[test]
fn a_short_list_takes_one_small_allocation() {
    const KEYS: usize = 10_000;
    for push in ["LPUSH", "RPUSH"] {
        let one = memory_after((0..KEYS).map(|n| format!("{push} key:{n} a")));
        let five = memory_after((0..KEYS).map(|n| format!("{push} key:{n} item-1 item-2 item-3 item-4 item-5")));
        assert!((0..2).all(|at| five[at] - one[at] <= 42 * KEYS), "{one:?} {five:?}");
    }
}

#[test]
fn a_long_list_or_stream_takes_little_more_than_its_payload() {
    const LEN: usize = 20_000;
    let pushes = || (0..LEN).map(|n| format!("LPUSH k {:020}", n % 4));
    let thinned = pushes().chain((1..4).map(|n| format!("LREM k 0 {n:020}")));
    // The payload of an entry is its fields as a RESP array.
    let entries = (0..LEN).map(|n| format!("XADD k {}-* f {n:020}", 1_700_000_000_000 + n / 2));
    for (memory, payload) in
        [(memory_after(pushes()), LEN * 20), (memory_after(thinned), LEN / 4 * 20), (memory_after(entries), LEN * 38)]
    {
        assert!(memory.iter().all(|bytes| (payload..payload * 7 / 5).contains(bytes)), "{memory:?} for {payload}");
    }
}

#[test]
fn a_large_element_is_not_copied_when_its_neighbours_change() {
    let mut client = Client::new(1);
    let large = "x".repeat(1 << 20);
    client.run(&format!("RPUSH l a {large} z; XADD s 1 f v; XADD s 2 f {large}"));
    let before = allocated_bytes();
    // The insertions give the large element new labels.
    client.run(&["LINSERT l BEFORE a b; LINSERT l AFTER a c"; 50].join("; "));
    client.run("LSET l -1 y; RPOP l; RPUSH l z; LREM l 0 c; LTRIM l -2 -1; XADD s 3 f v; XDEL s 1 3");
    assert!(allocated_bytes() - before < large.len() / 2);
    assert!(client.run("LINDEX l 0; XLEN s") == format!("{} :1", bulk(&large)));
}
