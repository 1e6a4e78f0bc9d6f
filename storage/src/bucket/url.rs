//! Parses and formats bucket URLs.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// `s3://BUCKET`, `s3://BUCKET/PREFIX`, or the absolute path of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketUrl {
    /// An existing directory that all members share.
    Directory(PathBuf),
    /// An S3-compatible service, which needs the feature `s3`. The server and the credentials come from AWS's variables
    /// and files.
    S3 {
        /// The name of a bucket that exists.
        name: String,
        /// The prefix of each key. It is empty, or ends with a slash.
        prefix: String,
    },
}

impl FromStr for BucketUrl {
    /// The valid values, to follow the word "expected".
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "s3://BUCKET, s3://BUCKET/PREFIX or the absolute path of a directory";
        let Some(path) = text.strip_prefix("s3://") else {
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
        Ok(Self::S3 { name: (*name).into(), prefix: prefix.iter().flat_map(|part| [part, "/"]).collect() })
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(root) => root.display().fmt(f),
            Self::S3 { name, prefix } => f.write_str(format!("s3://{name}/{prefix}").trim_end_matches('/')),
        }
    }
}

/// Whether every server accepts this part of a key.
fn is_portable(part: &str) -> bool {
    (1..=249).contains(&part.len())
        && !matches!(part, "." | "..")
        && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}
