//! The types of individual settings and their parsers.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::str::FromStr;
use std::time::Duration;

use triune_kv::store::compactor::Keep;
use triune_listener::HostPort;
use triune_storage::DiskMode;

/// One `name=host:port` of `--initial-cluster`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InitialMember {
    /// Matches that member's `--name`.
    pub name: String,
    /// Its peer address, as the others reach it.
    pub peer: HostPort,
}

/// How much history automatic compaction keeps. Mirrors etcd's `--auto-compaction-*` flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AutoCompaction {
    /// Everything, until a client compacts.
    #[default]
    Off,
    /// The changes made within this time.
    Periodic(Duration),
    /// This number of revisions.
    Revision(u64),
}

impl AutoCompaction {
    /// Returns `None` if it is off.
    pub(crate) fn keep(self) -> Option<Keep> {
        match self {
            Self::Off => None,
            Self::Periodic(time) => Some(Keep::Time(time.into())),
            Self::Revision(count) => Some(Keep::Revisions(count)),
        }
    }

    /// Reads mode and retention, as etcd does: a bare number is hours, or with mode revision a number of revisions.
    pub(super) fn parse(mode: &str, retention: &str) -> Result<Self, &'static str> {
        const TIME: &str = "0, a number of hours, or a time such as 30m, 72h or 90s";
        const COUNT: &str = "a number of revisions, because --auto-compaction-mode is revision";
        let bare = retention.parse::<u64>();
        match (mode, bare) {
            (_, Ok(0)) => Ok(Self::Off),
            ("revision", Ok(count)) => Ok(Self::Revision(count)),
            ("revision", Err(_)) => Err(COUNT),
            (_, Ok(hours)) => hours.checked_mul(3_600).map(Duration::from_secs).map(Self::Periodic).ok_or(TIME),
            (_, Err(_)) => {
                let (number, unit) = retention.split_at_checked(retention.len().saturating_sub(1)).ok_or(TIME)?;
                let seconds = match unit {
                    "h" => 3_600,
                    "m" => 60,
                    "s" => 1,
                    _ => return Err(TIME),
                };
                match number.parse::<u64>().ok().and_then(|number| number.checked_mul(seconds)) {
                    Some(0) => Ok(Self::Off),
                    Some(seconds) => Ok(Self::Periodic(Duration::from_secs(seconds))),
                    None => Err(TIME),
                }
            }
        }
    }
}

/// Parses the disk faults to inject, for testing.
pub(super) fn parse_disk_mode(text: &str) -> Result<DiskMode, &'static str> {
    const EXPECTED: &str = "real, or a comma-separated list of lossy and fail-sync=N (N at least 1)";
    let mut mode = DiskMode::default();
    if text == "real" {
        return Ok(mode);
    }
    for word in text.split(',') {
        match word.split_once('=') {
            None if word == "lossy" => mode.lossy = true,
            None if word == "nosync" && cfg!(feature = "mutants") => mode.nosync = true,
            None if word == "nosync" => return Err("another mode: nosync requires a build with the feature `mutants`"),
            Some(("fail-sync", n)) => mode.fail_sync = Some(n.parse().ok().filter(|n| *n > 0).ok_or(EXPECTED)?),
            _ => return Err(EXPECTED),
        }
    }
    if mode.nosync && !mode.lossy { Err("nosync together with lossy") } else { Ok(mode) }
}

/// What carries the frames between members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerTransport {
    /// Triune's own framing.
    Tcp,
    /// gRPC streams, for networks that carry only HTTP/2.
    Grpc,
}

impl FromStr for PeerTransport {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "tcp" => Ok(Self::Tcp),
            "grpc" => Ok(Self::Grpc),
            _ => Err("tcp or grpc"),
        }
    }
}

/// How log events are written to stderr.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err("text or json"),
        }
    }
}

/// Parses a number of bytes with an optional suffix KiB, MiB or GiB.
///
/// # Errors
/// Describes the valid values.
pub fn parse_bytes(text: &str) -> Result<u64, &'static str> {
    const EXPECTED: &str = "a size such as 512, 64KiB, 1.5MiB or 2GiB";
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let shift = match unit.trim() {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        _ => return Err(EXPECTED),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let whole: u64 = whole.parse().map_err(|_| EXPECTED)?;
    let scale = 10u64.checked_pow(u32::try_from(fraction.len()).unwrap_or(u32::MAX)).ok_or(EXPECTED)?;
    let fraction: u64 = fraction.parse().map_err(|_| EXPECTED)?;
    let bytes = (u128::from(whole) << shift) + (u128::from(fraction) << shift) / u128::from(scale);
    u64::try_from(bytes).map_err(|_| EXPECTED)
}

/// Parses a size, or a percentage of `memory_bytes`.
pub(super) fn parse_memory(text: &str, memory_bytes: Option<u64>) -> Result<u64, &'static str> {
    const EXPECTED: &str = "a size such as 512MiB or 2GiB, or a share of memory from 1% to 100%";
    match (text.strip_suffix('%').map(str::parse::<u64>), memory_bytes) {
        (None, _) => parse_bytes(text).map_err(|_| EXPECTED),
        (Some(Ok(percent @ 1..=100)), Some(bytes)) => Ok(bytes.saturating_mul(percent) / 100),
        (Some(_), Some(_)) => Err(EXPECTED),
        (Some(_), None) => Err("a size such as 512MiB, because /proc/meminfo cannot be read"),
    }
}

/// Parses an address to listen on. A host name is resolved now, which can block; `localhost` always means 127.0.0.1.
///
/// Of several addresses, one that other machines can reach is preferred, then IPv4. Peers try all of them.
///
/// # Errors
/// Describes the valid values.
pub fn parse_bind(text: &str) -> Result<SocketAddr, &'static str> {
    let numeric = text.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}"));
    if let Ok(addr) = numeric.as_deref().unwrap_or(text).parse() {
        return Ok(addr);
    }
    let addrs = text.parse::<HostPort>()?.as_str().to_socket_addrs().into_iter().flatten();
    let best = addrs.min_by_key(|addr| (addr.ip().is_loopback(), addr.is_ipv6()));
    best.ok_or("an IP address or a host name that resolves on this machine")
}

/// Checks that a member name is safe to use in a path, a list and a log line.
///
/// # Errors
/// Describes the valid values.
pub fn parse_name(text: &str) -> Result<String, &'static str> {
    let fits = (1..=64).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
        && !text.starts_with('.');
    if fits { Ok(text.to_owned()) } else { Err("1 to 64 letters, digits, '.', '_' or '-', not starting with '.'") }
}

/// Validates a level or comma-separated `target=level` pairs. `tracing_subscriber` would take a misspelled level for
/// the name of a target and log nothing.
pub(super) fn parse_log_level(text: &str) -> Result<String, &'static str> {
    let known = |level: &str| ["error", "warn", "info", "debug", "trace", "off"].contains(&level);
    let parts = text.split(',').map(|part| part.rsplit_once('=').map_or(part, |(_, level)| level));
    if parts.into_iter().all(known) {
        Ok(text.to_owned())
    } else {
        Err("error, warn, info, debug, trace or off, or comma-separated target=level pairs")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units() {
        for (text, bytes) in [("0", 0), ("512", 512), ("64KiB", 65_536), ("1.5MiB", 1_572_864), ("2 GiB", 2 << 30)] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in ["", "GiB", "1GB", "-1", "1.2.3", ".", "1.", "99999999999999999999", "18446744073709551615GiB"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn addresses_are_host_and_port() {
        for text in ["127.0.0.1:1", "[::1]:2380", "m1.triune.svc:2380"] {
            assert_eq!(text.parse::<HostPort>().map(|a| a.to_string()).as_deref(), Ok(text));
        }
        for text in ["", ":1", "host", "host:", "host:0", "host:65536", "http://host:1", "::1:2380", "a b:1"] {
            assert!(text.parse::<HostPort>().is_err(), "{text}");
        }
        assert_eq!(parse_bind("localhost:80"), Ok(SocketAddr::from(([127, 0, 0, 1], 80))));
        // In capitals the name goes through the system's resolver.
        assert_eq!(parse_bind("LOCALHOST:80"), Ok(SocketAddr::from(([127, 0, 0, 1], 80))));
        assert_eq!(parse_bind("http://host:80"), Err("host:port"));
    }

    #[test]
    fn disk_faults_can_be_combined() {
        assert_eq!(parse_disk_mode("real"), Ok(DiskMode::default()));
        assert_eq!(parse_disk_mode("lossy"), Ok(DiskMode { lossy: true, ..DiskMode::default() }));
        let both = DiskMode { lossy: true, fail_sync: Some(7), ..DiskMode::default() };
        assert_eq!(parse_disk_mode("lossy,fail-sync=7"), Ok(both));
        for text in ["", "Lossy", "real,lossy", "fail-sync", "fail-sync=0", "fail-sync=x", "nosync"] {
            assert!(parse_disk_mode(text).is_err(), "{text}");
        }
        assert_eq!(parse_disk_mode("lossy,nosync").is_ok(), cfg!(feature = "mutants"));
    }

    #[test]
    fn names_are_safe_in_paths() {
        for name in ["m0", "a.b-c_D", "x"] {
            assert_eq!(parse_name(name).as_deref(), Ok(name));
        }
        for name in ["", ".", "..", ".x", "a/b", "a=b", "a,b", "ä", &"x".repeat(65)] {
            assert!(parse_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn unknown_log_levels_are_rejected() {
        for good in ["info", "off", "warn,triune_node=debug"] {
            assert!(parse_log_level(good).is_ok(), "{good}");
        }
        for bad in ["", "loud", "info,loud", "triune_node=loud"] {
            assert!(parse_log_level(bad).is_err(), "{bad}");
        }
    }
}
