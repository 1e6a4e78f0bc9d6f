//! Replays the fuzzer's seeds and the inputs that once failed (`fuzz/corpus`), without libFuzzer.
//!
//! This is a test binary of its own because the targets install a counting allocator.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

#[path = "../../fuzz/src/targets/mod.rs"]
mod targets;

use std::fs;

use targets::cap::Cap;
use targets::{PAYLOAD, TARGETS, Target};

#[test]
fn every_seed_is_valid() {
    for target in TARGETS {
        let seeds = (target.seeds)();
        assert!(!seeds.is_empty(), "{} has no seeds", target.name);
        for (n, seed) in seeds.iter().enumerate() {
            assert!((target.run)(seed), "{} rejects seed {n}", target.name);
        }
    }
}

#[test]
fn inputs_that_once_failed_pass() {
    for dir in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../fuzz/corpus")).unwrap().map(Result::unwrap) {
        let target = Target::named(dir.file_name().to_str().unwrap());
        for file in fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
            println!("{}", file.path().display());
            (target.run)(&fs::read(file.path()).unwrap());
        }
    }
}

/// Too large for the corpus: a configuration of 32,768 learners once decoded, and then panicked in the encoder.
#[test]
fn a_configuration_that_cannot_be_encoded_is_rejected() {
    let mut input = vec![3, 0, 0, 0, 0, 0, 0x80];
    input.extend((1..=0x8000).flat_map(u64::to_le_bytes));
    assert!(!(Target::named("consensus").run)(&input));
}

#[test]
fn a_saved_state_at_the_largest_position_is_rejected() {
    let target = Target::named("hard-state");
    let mut saved = (target.seeds)().pop().unwrap();
    saved[6..22].fill(0xff);
    assert!(!(target.run)(&saved));
}

#[test]
fn mutations_get_past_the_checksums() {
    for target in
        ["transport", "hard-state", "snapshot", "transfer", "backup", "wal", "identity", "batch"].map(Target::named)
    {
        let mut input = (target.seeds)().pop().unwrap();
        let payloads: Vec<_> = (0..input.len()).filter(|at| input[*at..].starts_with(PAYLOAD.as_bytes())).collect();
        assert!(!payloads.is_empty(), "the seed of {} has no payload", target.name);
        for at in payloads {
            input[at] ^= 1;
            assert!((target.run)(&input), "{} rejects a change at {at}", target.name);
        }
    }
}

#[test]
#[should_panic = "exceed Cap"]
fn a_temporary_allocation_over_the_cap_fails() {
    Cap::BINARY.check(100, || drop(std::hint::black_box(vec![0_u8; 8 << 10])));
}
