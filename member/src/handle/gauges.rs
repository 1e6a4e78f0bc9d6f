//! The APIs' view of the limits: this member's values, and how much of each the APIs use.
//!
//! Some limits, such as the number of connections, are enforced outside the member. The API that enforces one registers
//! a function that measures its use. The metrics and the warnings call all of them through [`Gauges::report`].

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::Mutex;

use crate::limits::{Limit, LimitValues, Usage};

/// The limits of one member. An API registers how to measure those that it enforces.
#[derive(Default)]
pub struct Gauges {
    values: LimitValues,
    /// The maximum and the measuring function of each limit, by the name of its setting.
    measures: Mutex<BTreeMap<&'static str, (u64, Measure)>>,
}

type Measure = Box<dyn Fn() -> u64 + Send>;

impl Gauges {
    /// Creates gauges with no measuring function registered.
    pub(crate) fn new(values: LimitValues) -> Self {
        Self { values, measures: Mutex::default() }
    }

    /// Returns this member's setting.
    pub fn max(&self, limit: Limit) -> usize {
        self.values.len(limit)
    }

    /// Registers `used`, which is called every few seconds. It must be quick, and must not own the `MemberClient`.
    pub fn measure(&self, limit: Limit, used: impl Fn() -> u64 + Send + 'static) {
        self.measure_other(limit.name, self.values.get(limit), used);
    }

    /// Like [`Self::measure`], for a limit that is not declared with `limits!`.
    pub fn measure_other(&self, name: &'static str, max: u64, used: impl Fn() -> u64 + Send + 'static) {
        self.measures.lock().insert(name, (max, Box::new(used)));
    }

    /// Measures the use of every registered limit, and records it in `usage`.
    pub fn report(&self, usage: &mut Usage) {
        for (name, (max, used)) in self.measures.lock().iter() {
            usage.record(name, used(), *max);
        }
    }
}

impl fmt::Debug for Gauges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gauges").field("values", &self.values).finish_non_exhaustive()
    }
}
