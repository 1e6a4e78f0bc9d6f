//! The normal form of a setting's value, in which two spellings of it are equal. It has no secret and no path.

use triune_cache::config::MemoryLimit;
use triune_member::settings::{Key, boolean, duration, list, pair, size};
use triune_storage::bucket::BucketUrl;

pub(super) fn normal_form(key: &Key, text: &str) -> String {
    let normal = match key.value_name {
        _ if text.is_empty() => None,
        "FILE" => Some("set".to_owned()),
        "URL" => Some(normal_url(text)),
        "SIZE" => normal_size(text),
        "SIZE|PERCENT" => normal_memory_limit(text),
        "DURATION" | "DURATION|COUNT" => duration(text).ok().map(|it| with_unit(it.as_millis() as u64, &TIME_UNITS)),
        "LISTENERS" | "KEYS" | "PROTOCOL" => Some(sorted(list(text).map(normal_word), ",")),
        "NAME=VALUE" => Some(sorted(list(text).filter_map(normal_override), ",")),
        "CLASSES" => Some(sorted(text.trim().chars().map(String::from), "")),
        _ if matches!(key.default, "true" | "false") => {
            Some(boolean(text).map_or_else(|_| normal_word(text), |flag| flag.to_string()))
        }
        "" | "MODE" | "POLICY" | "PERCENT" | "DATABASE" => Some(normal_word(text)),
        _ => None,
    };
    normal.unwrap_or_else(|| text.trim().to_owned())
}

fn normal_word(text: &str) -> String {
    text.split_whitespace().collect::<String>().to_ascii_lowercase()
}

/// Leaves out credentials, and the parameters that say how this member reaches a bucket.
fn normal_url(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else {
        // Members may mount a shared directory at different paths.
        return if text.parse::<BucketUrl>().is_ok() { "a directory".into() } else { text.into() };
    };
    let rest = rest.split('?').next().unwrap_or_default();
    let without_credentials = rest.rsplit('@').next().unwrap_or_default();
    format!("{scheme}://{}", without_credentials.trim_end_matches('/'))
}

fn normal_size(text: &str) -> Option<String> {
    size(text).ok().map(|bytes| with_unit(bytes, &SIZE_UNITS))
}

fn normal_memory_limit(text: &str) -> Option<String> {
    let Ok(MemoryLimit::Bytes(bytes)) = text.parse() else { return None };
    Some(with_unit(bytes, &SIZE_UNITS))
}

fn normal_override(item: &str) -> Option<String> {
    let (name, value) = pair(item)?;
    Some(format!("{name}={}", normal_size(value)?))
}

/// Uses the largest of the `units` that divides the number.
fn with_unit(number: u64, units: &[(u64, &str)]) -> String {
    let fitting = units.iter().find(|(factor, _)| number > 0 && number.is_multiple_of(*factor));
    fitting.map_or_else(|| number.to_string(), |(factor, unit)| format!("{}{unit}", number / factor))
}

fn sorted(items: impl Iterator<Item = String>, separator: &str) -> String {
    let mut items = Vec::from_iter(items);
    items.sort();
    items.dedup();
    items.join(separator)
}

const TIME_UNITS: [(u64, &str); 5] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
const SIZE_UNITS: [(u64, &str); 3] = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys;

    #[test]
    fn spellings_are_equal_and_secrets_and_paths_are_left_out() {
        for (path, text, normal) in [
            ("mq.retention", "168h", "7d"),
            ("mq.retention", "0s", "0"),
            ("etcd.request_size_max", "1.5MiB", "1536KiB"),
            ("cache.maxmemory", "25%", "25%"),
            ("cache.maxmemory", "2048MiB", "2GiB"),
            ("cache.maxmemory", "100mb", "100MiB"),
            ("etcd.auto_compaction_retention", "1000", "1000"),
            ("node.listeners", "redis,etcd", "etcd,redis"),
            ("node.listeners", "Redis, ETCD", "etcd,redis"),
            ("mq.auto_create_topics", "Yes", "true"),
            ("tls.client_auth", "Optional", "optional"),
            ("consensus.read", "LEASE ", "lease"),
            ("node.limit_overrides", "b=1024,a=5", "a=5,b=1KiB"),
            ("cache.notify_keyspace_events", "xE", "Ex"),
            ("auth.jwt_key", "/etc/key", "set"),
            ("archive.url", "/mnt/archive", "a directory"),
            ("archive.url", "s3://backups/shop/?endpoint=http://near:9000", "s3://backups/shop"),
            ("oidc.jwks_url", "https://me:secret@issuer/keys?token=secret", "https://issuer/keys"),
        ] {
            assert_eq!(normal_form(keys::find(path).unwrap(), text), normal, "{path}");
        }
    }
}
