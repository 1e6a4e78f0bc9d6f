//! The `OTEL_` variables that this program reads itself (OpenTelemetry, "Environment Variable Specification"). The
//! library reads the endpoint, the headers, the compression and the resource.
//!
//! Two things differ from the specification. Nothing is exported unless a variable enables it. And the default sampler
//! is `parentbased_always_off`, because a span for every `GET` would cost more than the `GET`.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use triune_listener::requests::TraceSettings;

/// The variables that are set. An empty one counts as unset.
#[derive(Debug)]
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn of_process() -> Self {
        let all = std::env::vars_os();
        let texts = all.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self(texts.filter(|(name, value)| name.starts_with("OTEL_") && !value.is_empty()).collect())
    }

    pub(super) fn is_export_enabled(&self) -> anyhow::Result<bool> {
        if self.get("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Ok(false);
        }
        match self.get("OTEL_TRACES_EXPORTER") {
            None => Ok(self.of_exporter("ENDPOINT").is_some()),
            Some("none") => Ok(false),
            Some(names) if names.split(',').any(|name| name.trim() == "otlp") => Ok(true),
            Some(other) => bail!("OTEL_TRACES_EXPORTER is {other:?}; use otlp or none"),
        }
    }

    pub(super) fn trace_settings(&self) -> anyhow::Result<TraceSettings> {
        let default = TraceSettings::default();
        let sampler = self.get("OTEL_TRACES_SAMPLER").unwrap_or("parentbased_always_off");
        let of_roots = sampler.strip_prefix("parentbased_");
        let ratio = match of_roots.unwrap_or(sampler) {
            "always_off" => 0.0,
            "always_on" => 1.0,
            "traceidratio" => self.number("OTEL_TRACES_SAMPLER_ARG")?.unwrap_or(1.0),
            _ => bail!(
                "OTEL_TRACES_SAMPLER is {sampler:?}; use always_on, always_off or traceidratio, with or without \
                 parentbased_ before it"
            ),
        };
        ensure!((0.0..=1.0).contains(&ratio), "OTEL_TRACES_SAMPLER_ARG must be from 0 to 1");

        let queue_len_max = self.number("OTEL_BSP_MAX_QUEUE_SIZE")?.unwrap_or(default.queue_len_max);
        let batch_len_max = self.number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE")?.unwrap_or(default.batch_len_max);
        let batch_len_max = batch_len_max.min(queue_len_max);
        ensure!(batch_len_max > 0, "OTEL_BSP_MAX_QUEUE_SIZE and OTEL_BSP_MAX_EXPORT_BATCH_SIZE must be positive");
        let batch_delay = self.number("OTEL_BSP_SCHEDULE_DELAY")?.map_or(default.batch_delay, Duration::from_millis);
        Ok(TraceSettings { follows_caller: of_roots.is_some(), ratio, queue_len_max, batch_len_max, batch_delay })
    }

    /// Returns `OTEL_EXPORTER_OTLP_TRACES_<option>`, or else `OTEL_EXPORTER_OTLP_<option>`.
    pub(super) fn of_exporter(&self, option: &str) -> Option<&str> {
        let own = self.get(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}"));
        own.or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{option}")))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn number<T: FromStr>(&self, name: &str) -> anyhow::Result<Option<T>> {
        let parse = |text: &str| text.parse().ok().with_context(|| format!("{name} is {text:?}; use a number"));
        self.get(name).map(parse).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(line: &str) -> Variables {
        let pairs = line.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        Variables(pairs.map(|(name, value)| (format!("OTEL_{name}"), value.to_owned())).collect())
    }

    #[test]
    fn traces_are_exported_only_on_request() {
        for (line, expected) in [
            ("SERVICE_NAME=a", false),
            ("EXPORTER_OTLP_ENDPOINT=a", true),
            ("EXPORTER_OTLP_TRACES_ENDPOINT=a", true),
            ("TRACES_EXPORTER=console,otlp", true),
            ("EXPORTER_OTLP_ENDPOINT=a TRACES_EXPORTER=none", false),
            ("EXPORTER_OTLP_ENDPOINT=a SDK_DISABLED=TRUE", false),
        ] {
            assert_eq!(variables(line).is_export_enabled().unwrap(), expected, "{line}");
        }
    }

    #[test]
    fn each_sampler_has_its_meaning() {
        assert_eq!(variables("").trace_settings().unwrap(), TraceSettings::default());
        for (line, expected) in [
            ("TRACES_SAMPLER=always_on", (false, 1.0)),
            ("TRACES_SAMPLER=always_off", (false, 0.0)),
            ("TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.01", (true, 0.01)),
        ] {
            let settings = variables(line).trace_settings().unwrap();
            assert_eq!((settings.follows_caller, settings.ratio), expected, "{line}");
        }
    }

    #[test]
    fn an_error_names_the_variable() {
        for line in [
            "TRACES_SAMPLER=xray",
            "TRACES_SAMPLER_ARG=NaN TRACES_SAMPLER=traceidratio",
            "BSP_MAX_QUEUE_SIZE=0",
            "BSP_SCHEDULE_DELAY=5s",
        ] {
            let error = variables(line).trace_settings().unwrap_err().to_string();
            assert!(error.contains(line.split_once('=').unwrap().0), "{error}");
        }
    }
}
