//! Counts calls, durations and errors by command, for `INFO` and `LATENCY HISTOGRAM`.
//!
//! As in Redis, a rejected call did not run, and a failed call ran and returned an error.
//!
//! Reading the clock for each short command would cost too much. So `count_untimed` only counts such calls, and
//! `share_time` later divides the time of the whole run among them. A `CallStats` sums up the calls that a script has made
//! at the leader.

use std::collections::BTreeMap;
use std::ptr;

use triune_transport::Nanos;

use crate::Command;
use crate::messages::CallStats;
use crate::model::error::ErrorCode;

#[derive(Debug, Default)]
pub(crate) struct Statistics {
    /// The stats of each command, sorted by the address of its row in the command table.
    rows: Vec<(&'static Command, Box<Row>)>,
    /// The number of error replies, by their first word.
    errors: BTreeMap<String, u64>,
    pub(crate) error_replies: u64,
}

#[derive(Debug, Default)]
pub(super) struct Row {
    pub(super) calls: u64,
    total: Nanos,
    rejected: u64,
    failed: u64,
    /// Bucket n counts the calls that took up to 2ⁿ µs.
    histogram: [u64; 32],
}

impl Statistics {
    /// Counts a call that has its reply. Returns false if the error means that the command did not run.
    pub(crate) fn count(&mut self, command: &'static Command, error: Option<&[u8]>, time: Nanos) -> bool {
        if let Some(error) = error {
            let error_code = ErrorCode::of(error);
            // A script propagates the errors of its commands, so its `OOM` does not mean that it did not run.
            let is_from_script = command.is_scripting() && error_code == ErrorCode::Oom;
            if REJECTIONS.contains(&error_code) && !is_from_script {
                self.reject(Some(command), error);
                return false;
            }
            self.count_error(error, 1);
            self.row(command).failed += 1;
        }
        self.row(command).add(1, time);
        true
    }

    pub(crate) fn reject(&mut self, command: Option<&'static Command>, error: &[u8]) {
        self.count_error(error, 1);
        if let Some(command) = command {
            self.row(command).rejected += 1;
        }
    }

    /// Adds commands that scripts have called.
    pub(crate) fn add_calls(&mut self, command: Option<&'static Command>, tally: &CallStats) {
        let errors = if tally.code.is_empty() { 0 } else { tally.calls };
        if errors > tally.returned {
            // `count_error` takes an error text, and recognizes its code only if a space follows it. The errors that
            // the script has returned are left out, because they are counted with its reply.
            self.count_error(&[&*tally.code, b" "].concat(), errors - tally.returned);
        }
        match command.map(|command| self.row(command)) {
            Some(row) if tally.has_run => {
                row.failed += errors;
                row.add(tally.calls, Nanos(tally.nanos / tally.calls.max(1)));
            }
            Some(row) => row.rejected += errors,
            None => {}
        }
    }

    pub(crate) fn micros(&self) -> u64 {
        self.rows.iter().map(|(_, row)| row.total.0 / 1000).sum()
    }

    pub(crate) fn command_lines(&self) -> String {
        let line = |(name, Row { calls, total, rejected, failed, .. }): (_, &Row)| {
            let us = total.0 / 1000;
            let each = total.0 as f64 / 1000.0 / (*calls).max(1) as f64;
            format!(
                "cmdstat_{name}:calls={calls},usec={us},usec_per_call={each:.2},rejected_calls={rejected},\
                 failed_calls={failed}\r\n"
            )
        };
        self.by_name().into_iter().map(line).collect()
    }

    pub(crate) fn error_lines(&self) -> String {
        self.errors.iter().map(|(code, count)| format!("errorstat_{code}:count={count}\r\n")).collect()
    }

    pub(crate) fn percentile_lines(&self) -> String {
        let line = |(name, row): (_, &Row)| {
            let at = |permille| Some(row.cumulative().find(|(_, calls)| calls * 1000 >= row.calls * permille)?.0);
            let p50 = at(500)?;
            let p99 = at(990)?;
            let p999 = at(999)?;
            Some(format!("latency_percentiles_usec_{name}:p50={p50}.000,p99={p99}.000,p99.9={p999}.000\r\n"))
        };
        self.by_name().into_iter().filter_map(line).collect()
    }

    pub(super) fn by_name(&self) -> BTreeMap<&'static str, &Row> {
        self.rows.iter().map(|(command, row)| (command.name, &**row)).collect()
    }

    fn count_error(&mut self, error: &[u8], times: u64) {
        self.error_replies += times;
        if self.errors.len() < ERROR_CODES_MAX || self.errors.contains_key(code(error)) {
            *self.errors.entry(code(error).to_owned()).or_default() += times;
        }
    }

    fn row(&mut self, command: &'static Command) -> &mut Row {
        let found = self.rows.binary_search_by_key(&ptr::from_ref(command), |(listed, _)| ptr::from_ref(*listed));
        let (Ok(at) | Err(at)) = found;
        if found.is_err() {
            self.rows.insert(at, (command, Box::default()));
        }
        &mut self.rows.get_mut(at).expect("it was found or inserted").1
    }
}

impl Row {
    /// Yields the bound in µs of each bucket that is in use, with the calls up to that bound.
    pub(super) fn cumulative(&self) -> impl Iterator<Item = (u64, u64)> {
        self.histogram.iter().zip(0..).filter(|(calls, _)| **calls > 0).scan(0, |sum, (calls, bit)| {
            *sum += calls;
            Some((1 << bit, *sum))
        })
    }

    fn add(&mut self, calls: u64, each: Nanos) {
        self.calls += calls;
        self.total = self.total.after(Nanos(each.0 * calls));
        let bucket = (each.0 / 1000).next_power_of_two().ilog2().min(31);
        if let Some(count) = self.histogram.get_mut(bucket as usize) {
            *count += calls;
        }
    }
}

/// The first word of an error, or `ERR` if that is not a plausible code.
fn code(error: &[u8]) -> &str {
    let length = error.iter().take(32).take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
    match error.split_at(length) {
        (code @ [_, ..], [b' ', ..]) => str::from_utf8(code).unwrap_or_default(),
        _ => "ERR",
    }
}

/// The codes that mean that a command did not run.
const REJECTIONS: [ErrorCode; 8] = [
    ErrorCode::Oom,
    ErrorCode::Misconf,
    ErrorCode::Loading,
    ErrorCode::ClusterDown,
    ErrorCode::TryAgain,
    ErrorCode::Busy,
    ErrorCode::Moved,
    ErrorCode::CrossSlot,
];
/// The maximum number of error codes that are counted. A script can invent any number of them.
const ERROR_CODES_MAX: usize = 128;

#[cfg(test)]
mod tests {
    #[test]
    fn invented_error_codes_are_counted_but_do_not_pile_up() {
        let mut statistics = super::Statistics::default();
        (0..1000).for_each(|number| statistics.reject(None, format!("E{number} text").as_bytes()));
        assert_eq!((statistics.errors.len(), statistics.error_replies), (128, 1000));
    }
}
