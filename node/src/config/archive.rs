//! The settings of the archive, and of a standby that follows one.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use triune_member::recovery::archive::Archive;
use triune_member::settings;
use triune_member::settings::{Invalid, Parsed, boolean, duration, duration_from_1s, local, shared};
use triune_storage::bucket::{self, BucketUrl, ObjectStore};
use triune_transport::ClusterId;

use super::sections::file;
use crate::encryption::Recipients;

settings! {
    /// The section `archive`.
    pub struct ArchiveSection {
        /// Archive the log continuously for point-in-time recovery. Takes s3://BUCKET[/PREFIX] or the absolute path of
        /// a shared directory [default: none; dev: <data-dir>/archive]
        url: Option<BucketUrl> = optional, shared("archive.url", "archive", "").named("URL");
        /// Let `triune promote` stop this cluster in favour of a standby. Anyone who can write to the archive can then
        /// stop it. `triune dev` allows it
        allow_standby: bool = boolean, shared("archive.allow_standby", "archive-allow-standby", "false");
        /// Point-in-time recovery window [default: 7d; dev: 1h]
        retention: Duration = duration_from_1s, shared("archive.retention", "archive-retention", "").named("DURATION");
        /// Reject writes while the archive lag exceeds this, which bounds the data loss of a failover; 0 disables the
        /// check
        lag_max: Duration = lag, shared("archive.lag_max", "archive-lag-max", "0").named("DURATION");
        /// Comma-separated age public keys to encrypt the archive to. The cluster keeps them until a member starts with
        /// other keys, or with the value none
        recipients: Option<Recipients> = optional_recipients, shared("archive.recipients", "archive-recipient", "").named("KEYS");
    }
    check = ArchiveSection::check;
}

settings! {
    /// The section `standby`.
    pub struct StandbySection {
        /// Run as a standby that replays another cluster's archive until `triune promote`. Ignored after promotion
        url: Option<ArchiveUrl> = optional, local("standby.url", "standby", "").named("URL").per_member();
        /// File with the age private key that decrypts the archive of --standby
        identity: Option<PathBuf> = file, local("standby.identity", "standby-identity", "").named("FILE").per_member();
    }
}

impl ArchiveSection {
    fn check(&self) -> Result<(), Invalid> {
        let path = match self.url {
            None if !self.lag_max.is_zero() => "archive.lag_max",
            None if self.recipients.as_ref().is_some_and(|keys| !keys.is_empty()) => "archive.recipients",
            _ => return Ok(()),
        };
        Err(Invalid { path, expected: "the default, because archive.url is not set" })
    }
}

/// Where an archive is read from: the URL that the members have as `--archive`, perhaps with one cluster's directory
/// added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ArchiveUrl {
    pub(crate) bucket: BucketUrl,
    pub(crate) cluster: Option<ClusterId>,
}

impl ArchiveUrl {
    /// Connects to the bucket, without a request. Errors name `setting` as the one to correct.
    pub(crate) fn connect(&self, setting: &'static str) -> anyhow::Result<Arc<dyn ObjectStore>> {
        Ok(bucket::open(&self.bucket, setting).map_err(anyhow::Error::msg)?.into())
    }
}

impl FromStr for ArchiveUrl {
    type Err = &'static str;

    /// A directory may be relative.
    fn from_str(text: &str) -> Parsed<Self> {
        let absolute = std::path::absolute(text).ok().filter(|_| !text.contains("://"));
        let text = absolute.as_ref().and_then(|path| path.to_str()).unwrap_or(text);
        let (path, query) = BucketUrl::split_query(text);
        let split = path.trim_end_matches('/').rsplit_once('/');
        match split.and_then(|(bucket, directory)| Some((bucket, Archive::cluster_of(directory)?))) {
            Some((bucket, cluster)) => Ok(Self { bucket: format!("{bucket}{query}").parse()?, cluster: Some(cluster) }),
            None => Ok(Self { bucket: text.parse()?, cluster: None }),
        }
    }
}

impl fmt::Display for ArchiveUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bucket.fmt(f)
    }
}

fn optional<T: FromStr<Err = &'static str>>(text: &str) -> Parsed<Option<T>> {
    if text.is_empty() { Ok(None) } else { text.parse().map(Some) }
}

/// A blank value, as from a variable that is not set, must not turn encryption off.
fn optional_recipients(text: &str) -> Parsed<Option<Recipients>> {
    match text.trim() {
        "" => Ok(None),
        "none" => Ok(Some(Recipients::default())),
        keys => Recipients::parse(keys).map(Some),
    }
}

/// A cut is taken each second, and an election takes up to two. A lower limit would reject writes in a healthy cluster.
fn lag(text: &str) -> Parsed<Duration> {
    Some(duration(text)?).filter(|lag| lag.is_zero() || lag.as_secs() >= 5).ok_or("0, or a duration of at least 5s")
}
