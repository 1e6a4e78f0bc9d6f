//! The settings of the SQL databases. Their URLs may have passwords, so nothing here repeats that text.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use triune_member::settings;
use triune_member::settings::{Key, duration, shared, size};
#[cfg(feature = "mariadb")]
use triune_txn::mariadb;
use triune_txn::postgres;

use super::sections::parse_name;

/// The database of each source, by the source's name.
pub(crate) type SourceUrls = BTreeMap<String, SourceUrl>;

/// Where a source's database is. `Debug` and `Display` do not show the password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SourceUrl {
    /// From `postgres://` or `postgresql://`.
    Postgres(Box<postgres::Connector>),
    /// From `mariadb://` or `mysql://`.
    #[cfg(feature = "mariadb")]
    Mariadb(mariadb::Connector),
}

impl fmt::Display for SourceUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Postgres(url) => url.fmt(f),
            #[cfg(feature = "mariadb")]
            Self::Mariadb(url) => url.fmt(f),
        }
    }
}

/// The setting `--source`. The members compare only the names of their sources.
pub(super) const KEY: Key = Key {
    help: "SQL database whose outbox to apply, such as shop=postgres://triune@db/shop. Can be repeated. With \
           authentication, its writes have the permissions of the Triune user NAME",
    ..shared("source.urls", "source", "").named("NAME=URL")
};

settings! {
    /// The section `source`, without its URLs.
    pub struct SourceHistory {
        /// How long a source retains applied outbox rows for replay; by default no shorter than an archive lasts
        retention: Duration = duration, shared("source.retention", "source-retention", "1d").named("DURATION");
        /// Maximum size of the applied outbox rows in a source database; the oldest are deleted first
        retention_bytes: u64 = size, shared("source.retention_size", "source-retention-size", "1GiB").named("SIZE");
    }
}

/// Parses comma-separated `name=url` pairs.
pub(super) fn parse(text: &str) -> Result<SourceUrls, String> {
    // A URL has commas of its own, between its hosts. A fragment that begins no new pair continues the previous URL.
    let mut pairs: Vec<(&str, String)> = Vec::new();
    for piece in text.split(',').filter(|_| !text.trim().is_empty()) {
        match (piece.split_once('=').filter(|(_, url)| is_url(url.trim_start())), pairs.last_mut()) {
            (Some((name, url)), _) => pairs.push((name, url.to_owned())),
            (None, Some((_, url))) if !piece.contains("://") => url.extend([",", piece]),
            (None, _) => return Err("expected NAME=postgres://USER@HOST/DATABASE".into()),
        }
    }
    let mut urls = SourceUrls::new();
    for (name, url) in pairs {
        let name = parse_name(name).map_err(|expected| format!("the name of a source must have {expected}"))?;
        let connector = parse_url(url.trim()).map_err(|error| format!("the URL of {name}: {error}"))?;
        if urls.insert(name.clone(), connector).is_some() {
            return Err(format!("two sources are named {name}"));
        }
    }
    Ok(urls)
}

/// Lets test runners drop, rename and copy the databases of `triune dev`. PostgreSQL needs all other sessions to end for
/// that, and waits five seconds.
#[cfg(feature = "cli")]
pub(super) fn shorten_connections(urls: &mut SourceUrls) {
    for url in urls.values_mut() {
        match url {
            SourceUrl::Postgres(connector) => connector.set_outbox_lifetime(Duration::from_secs(1)),
            #[cfg(feature = "mariadb")]
            SourceUrl::Mariadb(_) => {}
        }
    }
}

/// Returns the names, users, hosts and databases, or nothing if the text is invalid.
pub(super) fn without_passwords(text: &str) -> String {
    Vec::from_iter(parse(text).unwrap_or_default().iter().map(|(name, url)| format!("{name}={url}"))).join(",")
}

fn parse_url(url: &str) -> Result<SourceUrl, Box<dyn std::error::Error>> {
    if url.starts_with("postgres") {
        return Ok(SourceUrl::Postgres(Box::new(url.parse()?)));
    }
    #[cfg(feature = "mariadb")]
    return Ok(SourceUrl::Mariadb(url.parse()?));
    #[cfg(not(feature = "mariadb"))]
    Err("this binary cannot read MariaDB; build it with --features mariadb".into())
}

fn is_url(text: &str) -> bool {
    ["postgres://", "postgresql://", "mariadb://", "mysql://"].iter().any(|scheme| text.starts_with(scheme))
}
