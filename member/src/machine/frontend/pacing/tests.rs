//! Pacers with endless backlogs, on a model of a log.

use std::collections::VecDeque;

use super::*;
use crate::random::Rng;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// A log that writes 100 MB a second. Each command then takes its pacer's fixed latency, and some jitter.
struct Log {
    pacers: Vec<(Pacer, Nanos)>,
    command_bytes: usize,
    jitter: Nanos,
    rng: Rng,
    now: Nanos,
    last_seq: u64,
    applied_bytes: u64,
    /// When the log has written all that it has.
    idle_at: Nanos,
    in_flight: VecDeque<Sent>,
}

struct Sent {
    pacer: usize,
    command: Paced,
    sent_at: Nanos,
    due_at: Nanos,
}

#[derive(Debug)]
struct Measured {
    mb_per_second: u64,
    latency_ms_max: u64,
}

impl Log {
    /// Creates a pacer for each latency, which has seen one small command.
    fn new(command_bytes: usize, fixed_latencies_us: &[u64]) -> Self {
        let pacer = |latency| {
            let mut pacer = Pacer::new(BulkLimits::default());
            pacer.observe(Paced { seq: 0, store: 2, bytes: 100 }, Sample { now: latency, latency, applied_bytes: 0 });
            (pacer, latency)
        };
        Self {
            pacers: fixed_latencies_us.iter().copied().map(Nanos::from_micros).map(pacer).collect(),
            command_bytes,
            jitter: Nanos::ZERO,
            rng: Rng::new(1),
            now: Nanos::ZERO,
            last_seq: 0,
            applied_bytes: 0,
            idle_at: Nanos::ZERO,
            in_flight: VecDeque::new(),
        }
    }

    fn run(&mut self, seconds: u64) -> Measured {
        let ends_at = self.now.after(Nanos::from_secs(seconds));
        let applied_before = self.applied_bytes;
        let mut latency_max = Nanos::ZERO;
        while self.now < ends_at {
            for pacer in 0..self.pacers.len() {
                self.fill(pacer);
            }
            latency_max = latency_max.max(self.apply_next());
        }
        let mb_per_second = (self.applied_bytes - applied_before) / seconds / 1_000_000;
        Measured { mb_per_second, latency_ms_max: latency_max.as_millis() }
    }

    /// Sends commands until the pacer holds one.
    fn fill(&mut self, index: usize) {
        let (pacer, fixed_latency) = &mut self.pacers[index];
        let bytes = self.command_bytes;
        loop {
            if pacer.held().is_empty() {
                self.last_seq += 1;
                pacer.hold(Paced { seq: self.last_seq, store: 1, bytes });
            }
            let Some(seq) = pacer.release(self.now) else { return };
            self.idle_at = self.idle_at.max(self.now).after(Nanos(10 * bytes as u64));
            let jitter = Nanos(self.rng.draw() % (self.jitter.0 + 1));
            let due_at = self.idle_at.after(*fixed_latency).after(jitter);
            let command = Paced { seq, store: 1, bytes };
            self.in_flight.push_back(Sent { pacer: index, command, sent_at: self.now, due_at });
        }
    }

    /// Returns the command's latency.
    fn apply_next(&mut self) -> Nanos {
        let Sent { pacer, command, sent_at, due_at } = self.in_flight.pop_front().unwrap();
        self.now = self.now.max(due_at);
        self.applied_bytes += command.bytes as u64;
        let latency = self.now.since(sent_at);
        let (pacer, _) = &mut self.pacers[pacer];
        pacer.observe(command, Sample { now: self.now, latency, applied_bytes: self.applied_bytes });
        pacer.remove(command);
        latency
    }
}

#[test]
fn a_backlog_keeps_the_log_busy_and_builds_only_a_short_queue() {
    for (command_bytes, fixed_us, latency_ms_max) in
        [(64 * KIB, 1_000, 16), (256 * KIB, 1_000, 19), (MIB, 1_000, 22), (64 * KIB, 100_000, 420), (MIB, 100_000, 440)]
    {
        let mut log = Log::new(command_bytes, &[fixed_us]);
        log.run(10);
        let measured = log.run(10);
        let is_good = measured.mb_per_second >= 90 && measured.latency_ms_max <= latency_ms_max;
        assert!(is_good, "{command_bytes} bytes, {fixed_us} µs: {measured:?}");
    }
}

#[test]
fn pacers_on_one_log_do_not_raise_each_others_targets() {
    for fixed_us in [&[1_000, 1_500][..], &[1_000, 1_500, 3_000]] {
        for (command_bytes, latency_ms_max) in [(256 * KIB, 30), (MIB, 65)] {
            let mut log = Log::new(command_bytes, fixed_us);
            log.run(60);
            let measured = log.run(10);
            let is_good = measured.mb_per_second >= 95 && measured.latency_ms_max <= latency_ms_max;
            assert!(is_good, "{command_bytes} bytes, {fixed_us:?} µs: {measured:?}");
        }
    }
}

#[test]
fn the_rate_recovers_after_the_path_has_become_slower() {
    for (fixed_ms, jitter_ms) in [(15, 0), (30, 0), (200, 0), (20, 10), (20, 20), (100, 20)] {
        let mut log = Log::new(256 * KIB, &[1_000]);
        log.run(5);
        log.pacers[0].1 = Nanos::from_millis(fixed_ms);
        log.jitter = Nanos::from_millis(jitter_ms);
        log.run(30);
        let measured = log.run(10);
        assert!(measured.mb_per_second >= 90, "{fixed_ms} ms, and up to {jitter_ms} ms more: {measured:?}");
    }
}

#[test]
fn the_queue_is_short_again_after_the_disk_has_stalled() {
    let mut log = Log::new(256 * KIB, &[1_000]);
    log.run(5);
    for _ in 0..5 {
        log.idle_at = log.idle_at.after(Nanos::from_secs(2));
        log.run(1);
    }
    log.run(3);
    let measured = log.run(10);
    assert!(measured.mb_per_second >= 95 && measured.latency_ms_max <= 19, "{measured:?}");
}

#[test]
fn a_store_does_not_wait_for_the_backlog_of_another() {
    let mut pacer = Pacer::new(BulkLimits::default());
    for (seq, store) in [(1, 1), (2, 1), (3, 2)] {
        pacer.hold(Paced { seq, store, bytes: 8 * MIB });
    }
    assert_eq!([(); 3].map(|()| pacer.release(Nanos::ZERO)), [Some(1), Some(3), None]);
}

#[test]
fn a_command_that_never_completes_blocks_its_lane_only_briefly() {
    let mut pacer = Pacer::new(BulkLimits::default());
    for seq in [1, 2] {
        pacer.hold(Paced { seq, store: 1, bytes: 8 * MIB });
    }
    assert_eq!(pacer.release(Nanos::ZERO), Some(1));
    for (ms, released) in [(0, None), (400, None), (600, Some(2))] {
        pacer.tick(Nanos::from_millis(ms));
        assert_eq!(pacer.release(Nanos::from_millis(ms)), released);
    }
}
