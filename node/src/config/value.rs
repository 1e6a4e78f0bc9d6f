//! The types of individual settings and their parsers.

use std::{
    fmt,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    str::FromStr,
    time::Duration,
};

/// `host:port` to connect to; the host may be a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort(String);

impl HostPort {
    /// The text, `host:port`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The part before the port. An IPv6 address keeps its brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        self.0.rsplit_once(':').map_or("", |(host, _)| host)
    }

    /// The part after the last colon.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.0.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or_default()
    }

    /// The host as an IP address; `None` for a name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.0.parse().ok().map(|addr: SocketAddr| addr.ip())
    }

    /// Whether the host is `localhost` or a loopback address. Does not resolve names.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host() == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// Another port on the same host.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        Self(format!("{}:{port}", self.host()))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<SocketAddr> for HostPort {
    fn from(addr: SocketAddr) -> Self {
        Self(addr.to_string())
    }
}

impl FromStr for HostPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "host:port";
        let (host, port) = text.rsplit_once(':').ok_or(EXPECTED)?;
        let bracketed = host.starts_with('[') && host.ends_with(']');
        let named = !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
        match port.parse::<u16>() {
            Ok(1..) if named || (bracketed && text.parse::<SocketAddr>().is_ok()) => Ok(Self(text.to_owned())),
            _ => Err(EXPECTED),
        }
    }
}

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

/// Disk faults to inject, for testing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskMode {
    /// Unsynced bytes live in process memory alone, so that `kill -9` loses them as power loss would.
    pub lossy: bool,
    /// Syncs do nothing: a known bug, which the tests must catch. Only with the feature `mutants`.
    pub nosync: bool,
    /// Fails this sync, counted from 1 over the life of the process.
    pub fail_sync: Option<u64>,
}

impl FromStr for DiskMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "real, or a comma-separated list of lossy and fail-sync=N (N at least 1)";
        let mut mode = Self::default();
        if text == "real" {
            return Ok(mode);
        }
        for word in text.split(',') {
            match word.split_once('=') {
                None if word == "lossy" => mode.lossy = true,
                None if word == "nosync" && cfg!(feature = "mutants") => mode.nosync = true,
                None if word == "nosync" => {
                    return Err("another mode: nosync requires a build with the feature `mutants`");
                }
                Some(("fail-sync", n)) => match n.parse() {
                    Ok(n @ 1..) => mode.fail_sync = Some(n),
                    _ => return Err(EXPECTED),
                },
                _ => return Err(EXPECTED),
            }
        }
        if mode.nosync && !mode.lossy { Err("nosync together with lossy") } else { Ok(mode) }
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
        assert_eq!("real".parse(), Ok(DiskMode::default()));
        assert_eq!("lossy".parse(), Ok(DiskMode { lossy: true, ..DiskMode::default() }));
        let both = DiskMode { lossy: true, fail_sync: Some(7), ..DiskMode::default() };
        assert_eq!("lossy,fail-sync=7".parse(), Ok(both));
        for text in ["", "Lossy", "real,lossy", "fail-sync", "fail-sync=0", "fail-sync=x", "nosync"] {
            assert!(text.parse::<DiskMode>().is_err(), "{text}");
        }
        assert_eq!("lossy,nosync".parse::<DiskMode>().is_ok(), cfg!(feature = "mutants"));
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
