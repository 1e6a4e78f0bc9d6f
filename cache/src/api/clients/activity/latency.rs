//! `LATENCY`. Of Redis' events, `command` and `fast-command` exist.

use std::collections::{BTreeMap, VecDeque};

use triune_transport::Nanos;

use super::Activity;
use crate::api::clients::progress::Stop;
use crate::leader::router::Router;
use crate::{Command, Flags, Writer};

/// The commands that reached `latency-monitor-threshold`, by the name of their event.
pub(super) type Spikes = BTreeMap<&'static str, Series>;

/// The spikes of one event.
#[derive(Debug, Default)]
pub(super) struct Series {
    /// Unix time in seconds, and the longest duration in that second in ms. Oldest first.
    samples: VecDeque<[u64; 2]>,
    ms_max: u64,
}

impl Activity {
    /// Runs the subcommand `name` of `LATENCY`.
    pub(crate) fn latency(
        &mut self,
        router: &Router,
        name: &str,
        operands: &[&[u8]],
        out: &mut Writer,
    ) -> Result<(), Stop> {
        let is_named = |name: &str| operands.is_empty() || operands.contains(&name.as_bytes());
        let spikes = &mut self.spikes;
        let named = spikes.iter().find(|(event, _)| is_named(event));
        match name {
            "latest" => {
                out.array(spikes.len());
                for (event, Series { samples, ms_max }) in &*spikes {
                    out.array(4);
                    out.bulk(event.as_bytes());
                    integers(out, samples.back().into_iter().flatten().chain([ms_max]).copied());
                }
            }
            "history" => {
                out.array(named.map_or(0, |(_, series)| series.samples.len()));
                for sample in named.iter().flat_map(|(_, series)| &series.samples) {
                    out.array(2);
                    integers(out, *sample);
                }
            }
            "graph" => {
                let missing = || [b"ERR No samples available for event '", &*operands.concat(), b"'"].concat();
                let (event, series) = named.ok_or_else(missing)?;
                out.verbatim((series.summary(event) + &series.graph(router.time.wall_time_ms() / 1000)).as_bytes());
            }
            "reset" => {
                let before = spikes.len();
                spikes.retain(|event, _| !is_named(event));
                out.count(before - spikes.len());
            }
            "doctor" => {
                let summaries: String = spikes.iter().map(|(event, series)| series.summary(event)).collect();
                let advice = match router.settings.tuning.latency_threshold_ms {
                    _ if !spikes.is_empty() => "SLOWLOG GET shows the commands.\n",
                    0 => "Monitoring is off. Turn it on with CONFIG SET latency-monitor-threshold <milliseconds>.\n",
                    _ => "No command has reached latency-monitor-threshold.\n",
                };
                out.verbatim((summaries + advice).as_bytes());
            }
            _ => self.write_histograms(operands, out),
        }
        Ok(())
    }

    pub(super) fn record_if_spike(&mut self, router: &Router, command: &Command, duration: Nanos) {
        let second = router.time.wall_time_ms() / 1000;
        let ms = duration.as_millis();
        let threshold_ms = router.settings.tuning.latency_threshold_ms;
        if threshold_ms == 0 || ms < threshold_ms {
            return;
        }
        let event = if command.flags.contains(Flags::FAST) { "fast-command" } else { "command" };
        let Series { samples, ms_max } = self.spikes.entry(event).or_default();
        *ms_max = ms.max(*ms_max);
        match samples.back_mut() {
            Some([at, longest]) if *at == second => *longest = ms.max(*longest),
            _ => samples.push_back([second, ms]),
        }
        if samples.len() > SAMPLES_MAX {
            samples.pop_front();
        }
    }

    fn write_histograms(&self, names: &[&[u8]], out: &mut Writer) {
        let is_named =
            |name: &str| names.is_empty() || names.iter().any(|arg| arg.eq_ignore_ascii_case(name.as_bytes()));
        let mut rows = self.statistics.by_name();
        rows.retain(|name, row| row.calls > 0 && (is_named(name) || name.split('|').next().is_some_and(is_named)));
        out.map(rows.len());
        for (name, row) in rows {
            out.bulk(name.as_bytes());
            out.map(2);
            out.bulk(b"calls");
            out.int(row.calls.cast_signed());
            out.bulk(b"histogram_usec");
            out.map(row.cumulative().count());
            integers(out, row.cumulative().flat_map(<[u64; 2]>::from));
        }
    }
}

impl Series {
    fn summary(&self, event: &str) -> String {
        let durations = || self.samples.iter().map(|[_, ms]| *ms);
        let low = durations().min().unwrap_or(u64::MAX);
        let high = durations().max().unwrap_or(0);
        format!("{event} - high {high} ms, low {low} ms (all time high {} ms)\n", self.ms_max)
    }

    fn graph(&self, now_s: u64) -> String {
        let bar = |ms: u64| "#".repeat((ms * 50).div_ceil(self.ms_max) as usize);
        self.samples
            .iter()
            .map(|&[at, ms]| format!("{:>7} s ago {ms:>6} ms {}\n", now_s.saturating_sub(at), bar(ms)))
            .collect()
    }
}

fn integers(out: &mut Writer, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        out.int(number.cast_signed());
    }
}

/// The samples kept for each event, as in Redis.
const SAMPLES_MAX: usize = 160;
