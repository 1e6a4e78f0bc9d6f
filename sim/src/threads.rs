//! Runs the seeds of a [`Plan`] on several threads, within a budget of wall time.
//!
//! Threads finish their seeds in any order, but the results are added in the order of the seeds. So the summary does
//! not depend on the number of threads.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::{Plan, SeedFailure, SeedRun, Summary};

/// What the threads share.
struct Progress {
    /// The next seed to hand out.
    next_seed: u64,
    /// No seed from here on is handed out: the end of the plan, or a seed that failed.
    end: u64,
    /// The results that wait for the result of a lower seed.
    early: BTreeMap<u64, Result<SeedRun, SeedFailure>>,
    /// The results of all seeds below `summary.next_seed`.
    summary: Summary,
}

impl Plan {
    /// Runs the seeds on `threads` threads, starting none after `budget`. Seeds are handed out in order and each one
    /// started is finished, so [`Summary::next_seed`] is where to continue.
    ///
    /// Without a budget the summary is that of [`Plan::run`], whatever the number of threads: results are added in the
    /// order of the seeds, and what was run beyond the first failure or the limit of steps is left out.
    pub fn run_on_threads<E: fmt::Display>(
        &self,
        threads: usize,
        budget: Option<Duration>,
        scenario: impl Fn(u64) -> Result<SeedRun, E> + Sync,
    ) -> Summary {
        let started = Instant::now();
        let progress = Mutex::new(Progress {
            next_seed: self.first_seed,
            end: self.first_seed.saturating_add(self.seeds),
            early: BTreeMap::new(),
            summary: Summary { next_seed: self.first_seed, ..Summary::default() },
        });
        let take_seed = || {
            let mut progress = progress.lock().unwrap_or_else(PoisonError::into_inner);
            let in_time = budget.is_none_or(|budget| started.elapsed() < budget);
            let has_more = progress.next_seed < progress.end && self.should_continue(&progress.summary);
            if !in_time || !has_more {
                return None;
            }
            let seed = progress.next_seed;
            progress.next_seed += 1;
            Some(seed)
        };
        thread::scope(|scope| {
            for _ in 0..threads.max(1) {
                scope.spawn(|| {
                    while let Some(seed) = take_seed() {
                        let result = self.run_seed(seed, &scenario);
                        progress.lock().unwrap_or_else(PoisonError::into_inner).finish(self, seed, result);
                    }
                });
            }
        });
        progress.into_inner().unwrap_or_else(PoisonError::into_inner).summary
    }
}

impl Progress {
    /// Stores the result of `seed`, and adds to the summary all results that are not waiting for a lower seed.
    fn finish(&mut self, plan: &Plan, seed: u64, result: Result<SeedRun, SeedFailure>) {
        if result.is_err() {
            self.end = self.end.min(seed);
        }
        self.early.insert(seed, result);
        while plan.should_continue(&self.summary) {
            let seed = self.summary.next_seed;
            let Some(result) = self.early.remove(&seed) else { return };
            self.summary.next_seed += 1;
            self.summary.add(seed, result);
        }
    }
}
