//! Parses and formats bucket URLs.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// `s3://BUCKET`, `s3://BUCKET/PREFIX`, or the absolute path of a directory.
///
/// An S3 URL may end in `?region=REGION&endpoint=https://HOST:PORT`, or in either of the two.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketUrl {
    /// An existing directory that all members share.
    Directory(PathBuf),
    /// An S3-compatible service, which needs the feature `s3`.
    S3(Box<S3Url>),
}

/// A prefix in an S3 bucket. The credentials, and whatever is `None` here, come from AWS's variables and files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3Url {
    /// The name of a bucket that exists.
    pub name: String,
    /// The prefix of each key. It is empty, or ends with a slash.
    pub prefix: String,
    /// Overrides `AWS_REGION`.
    pub region: Option<String>,
    /// Overrides `AWS_ENDPOINT_URL`.
    pub endpoint: Option<String>,
}

impl BucketUrl {
    /// Divides the text of a URL before the `?` of its parameters, so that its path can be extended or shortened. The
    /// second part is empty if there are none.
    pub fn split_query(text: &str) -> (&str, &str) {
        let start = text.find('?').filter(|_| text.starts_with("s3://"));
        text.split_at(start.unwrap_or(text.len()))
    }
}

impl S3Url {
    /// Applies one `NAME=VALUE` of the query.
    fn set(&mut self, parameter: &str) -> Result<(), &'static str> {
        match parameter.split_once('=') {
            Some(("region", value)) if self.region.is_none() && is_portable(value) => self.region = Some(value.into()),
            Some(("endpoint", value)) if self.endpoint.is_none() && is_endpoint(value) => {
                self.endpoint = Some(value.trim_end_matches('/').into());
            }
            _ => return Err("only region=REGION and endpoint=http[s]://HOST[:PORT] after the ?, joined by &"),
        }
        Ok(())
    }
}

impl FromStr for BucketUrl {
    /// The valid values, to follow the word "expected".
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "s3://BUCKET, s3://BUCKET/PREFIX or the absolute path of a directory";
        let (location, query) = Self::split_query(text);
        let Some(path) = location.strip_prefix("s3://") else {
            return if text.starts_with('/') { Ok(Self::Directory(text.into())) } else { Err(EXPECTED) };
        };
        if !cfg!(feature = "s3") {
            return Err("the path of a directory, because this binary was built without the feature s3");
        }
        let parts: Vec<_> = path.split_terminator('/').collect();
        if !parts.iter().all(|part| is_portable(part)) {
            return Err(EXPECTED);
        }
        let (name, prefix) = parts.split_first().ok_or(EXPECTED)?;
        let prefix = prefix.iter().flat_map(|part| [part, "/"]).collect();
        let mut url = S3Url { name: (*name).into(), prefix, region: None, endpoint: None };
        if let Some(parameters) = query.strip_prefix('?') {
            for parameter in parameters.split('&') {
                url.set(parameter)?;
            }
        }
        Ok(Self::S3(Box::new(url)))
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(root) => root.display().fmt(f),
            Self::S3(url) => url.fmt(f),
        }
    }
}

impl fmt::Display for S3Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(format!("s3://{}/{}", self.name, self.prefix).trim_end_matches('/'))?;
        match (&self.region, &self.endpoint) {
            (Some(region), Some(endpoint)) => write!(f, "?region={region}&endpoint={endpoint}"),
            (Some(region), None) => write!(f, "?region={region}"),
            (None, Some(endpoint)) => write!(f, "?endpoint={endpoint}"),
            (None, None) => Ok(()),
        }
    }
}

/// Whether this is the URL of a server. It must not have a password, because a bucket's URL is logged. It must not have
/// a path either, which is most likely a key that was appended in the wrong place.
fn is_endpoint(text: &str) -> bool {
    let Some(("http" | "https", address)) = text.trim_end_matches('/').split_once("://") else { return false };
    address.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:[]".contains(&byte))
}

/// Whether every server accepts this part of a key.
fn is_portable(part: &str) -> bool {
    (1..=249).contains(&part.len())
        && !matches!(part, "." | "..")
        && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}
