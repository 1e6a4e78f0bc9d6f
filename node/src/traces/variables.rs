//! The `OTEL_` variables that this program reads itself (OpenTelemetry, "Environment Variable Specification"). The
//! library reads the endpoint, the headers, the compression and the resource.
//!
//! An unknown or invalid value is ignored with a warning, because platforms set these variables for all their programs.
//!
//! Two things differ from the specification. Nothing is exported unless a variable enables it. And the default sampler
//! is `parentbased_always_off`, because a span for every `GET` would cost more than the `GET`.

use std::collections::BTreeMap;
use std::time::Duration;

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

    pub(super) fn is_export_enabled(&self) -> bool {
        if self.get("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return false;
        }
        let has_otlp = |names: &str| match names {
            "none" => Some(false),
            _ => names.split(',').any(|name| name.trim() == "otlp").then_some(true),
        };
        self.parse("OTEL_TRACES_EXPORTER", "otlp or none", has_otlp).unwrap_or(self.of_exporter("ENDPOINT").is_some())
    }

    pub(super) fn trace_settings(&self) -> TraceSettings {
        let default = TraceSettings::default();
        let (follows_caller, ratio) = self.sampler().unwrap_or((default.follows_caller, default.ratio));
        let count = |name| self.parse(name, "a positive number", |text| text.parse().ok().filter(|count| *count > 0));
        let queue_len_max = count("OTEL_BSP_MAX_QUEUE_SIZE").unwrap_or(default.queue_len_max);
        let batch_len_max = count("OTEL_BSP_MAX_EXPORT_BATCH_SIZE").unwrap_or(default.batch_len_max).min(queue_len_max);
        let delay_ms = self.parse("OTEL_BSP_SCHEDULE_DELAY", "milliseconds", |text| text.parse().ok());
        let batch_delay = delay_ms.map_or(default.batch_delay, Duration::from_millis);
        TraceSettings { follows_caller, ratio, queue_len_max, batch_len_max, batch_delay }
    }

    /// Whether the protocol is gRPC. Otherwise it is `http/protobuf`.
    pub(super) fn wants_grpc(&self) -> bool {
        let is_grpc = |protocol: &str| ["http/protobuf", "grpc"].contains(&protocol).then_some(protocol == "grpc");
        let of = |name| self.parse(name, "http/protobuf or grpc", is_grpc);
        of("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL").or_else(|| of("OTEL_EXPORTER_OTLP_PROTOCOL")).unwrap_or(false)
    }

    /// Whether the caller's decision counts, and the share of the other requests that is traced.
    fn sampler(&self) -> Option<(bool, f64)> {
        let expected = "always_on, always_off or traceidratio, with or without parentbased_ before it";
        self.parse("OTEL_TRACES_SAMPLER", expected, |sampler| {
            let of_roots = sampler.strip_prefix("parentbased_");
            let ratio = match of_roots.unwrap_or(sampler) {
                "always_off" => 0.0,
                "always_on" => 1.0,
                "traceidratio" => {
                    let ratio = |text: &str| text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
                    self.parse("OTEL_TRACES_SAMPLER_ARG", "a number from 0 to 1", ratio).unwrap_or(1.0)
                }
                _ => return None,
            };
            Some((of_roots.is_some(), ratio))
        })
    }

    /// Returns `OTEL_EXPORTER_OTLP_TRACES_<option>`, or else `OTEL_EXPORTER_OTLP_<option>`.
    pub(super) fn of_exporter(&self, option: &str) -> Option<&str> {
        let own = self.get(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}"));
        own.or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{option}")))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Parses a variable in lower case. Returns `None` if it is unset, and with a warning if it is invalid.
    fn parse<T>(&self, name: &str, expected: &str, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        let value = self.get(name)?;
        let parsed = parse(&value.trim().to_ascii_lowercase());
        if parsed.is_none() {
            tracing::warn!(variable = name, value, expected, "ignoring a variable whose value is not supported");
        }
        parsed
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
            assert_eq!(variables(line).is_export_enabled(), expected, "{line}");
        }
    }

    #[test]
    fn each_sampler_has_its_meaning() {
        assert_eq!(variables("").trace_settings(), TraceSettings::default());
        for (line, expected) in [
            ("TRACES_SAMPLER=ALWAYS_ON", (false, 1.0)),
            ("TRACES_SAMPLER_ARG=NaN TRACES_SAMPLER=traceidratio", (false, 1.0)),
            ("TRACES_SAMPLER=always_off", (false, 0.0)),
            ("TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.01", (true, 0.01)),
        ] {
            let settings = variables(line).trace_settings();
            assert_eq!((settings.follows_caller, settings.ratio), expected, "{line}");
        }
    }

    #[test]
    fn an_unsupported_value_counts_as_unset() {
        for line in ["TRACES_SAMPLER=xray", "BSP_MAX_QUEUE_SIZE=0", "BSP_SCHEDULE_DELAY=5s"] {
            assert_eq!(variables(line).trace_settings(), TraceSettings::default(), "{line}");
        }
        assert!(!variables("TRACES_EXPORTER=zipkin").is_export_enabled());
        assert!(!variables("EXPORTER_OTLP_PROTOCOL=http/json").wants_grpc());
        assert!(variables("EXPORTER_OTLP_TRACES_PROTOCOL=http/json EXPORTER_OTLP_PROTOCOL=GRPC").wants_grpc());
    }
}
