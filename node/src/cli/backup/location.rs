//! Where a backup is written to or read from, as the command line names it.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use triune_member::recovery::archive::WallTime;
use triune_storage::bucket::{self, BucketUrl, ObjectStore};

use crate::config::ArchiveUrl;

#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli) enum Location {
    /// `-`, with the name of the standard stream that it represents.
    Stream(&'static str),
    Path(PathBuf),
    /// `s3://BUCKET/KEY`, divided at its last slash. The `name` is empty if the URL names only a bucket or a prefix.
    Bucket {
        directory: BucketUrl,
        name: String,
    },
}

impl Location {
    /// Parses an argument in which `-` means standard input. `at` is the value of `--at`.
    pub(in crate::cli) fn of_input(argument: &Path, at: Option<WallTime>) -> anyhow::Result<Self> {
        match Self::parse(argument, "standard input")? {
            // In a bucket, a backup can have the key that is also the directory of an archive.
            Self::Bucket { directory, name } if at.is_some() && !name.is_empty() => {
                Self::parse(Path::new(&url_of(&directory, &format!("{name}/"))), "standard input")
            }
            location => Ok(location),
        }
    }

    /// Parses an argument in which `-` means standard output.
    pub(super) fn of_output(argument: &Path) -> anyhow::Result<Self> {
        Self::parse(argument, "standard output")
    }

    /// Returns the URL of the archive that a directory, or a prefix in a bucket, would be.
    pub(in crate::cli) fn archive_url(&self) -> anyhow::Result<ArchiveUrl> {
        self.to_string().parse().map_err(|expected| anyhow!("expected {expected}"))
    }

    fn parse(argument: &Path, stream: &'static str) -> anyhow::Result<Self> {
        let text = argument.to_str().unwrap_or_default();
        if text == "-" {
            return Ok(Self::Stream(stream));
        }
        let (path, query) = BucketUrl::split_query(text);
        let Some(rest) = path.strip_prefix("s3://") else { return Ok(Self::Path(argument.into())) };
        ensure!(cfg!(feature = "s3"), "cannot use a bucket, because this binary was built without the feature s3");

        // The error does not repeat the URL, which may have a password by mistake.
        let invalid = |_| anyhow!("expected s3://BUCKET/KEY, with only letters, digits and . _ - between the slashes");
        path.parse::<BucketUrl>().map_err(invalid)?;
        let (directory, name) = rest.rsplit_once('/').unwrap_or((rest, ""));
        let directory = format!("s3://{directory}{query}")
            .parse::<BucketUrl>()
            .map_err(|expected| anyhow!("expected {expected}"))?;
        Ok(Self::Bucket { directory, name: name.into() })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stream(name) => f.write_str(name),
            Self::Path(path) => path.display().fmt(f),
            Self::Bucket { directory, name } => f.write_str(&url_of(directory, name)),
        }
    }
}

/// Connects to the `directory` of a [`Location::Bucket`].
pub(super) fn connect(directory: &BucketUrl) -> anyhow::Result<Box<dyn ObjectStore>> {
    bucket::open(directory, "the URL").map_err(anyhow::Error::msg)
}

fn url_of(directory: &BucketUrl, name: &str) -> String {
    let directory = directory.to_string();
    let (path, query) = BucketUrl::split_query(&directory);
    format!("{path}/{name}{query}")
}

#[cfg(all(test, feature = "s3"))]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_divided_at_its_last_slash() {
        let parse = |text: &str| Location::of_input(Path::new(text), None);
        for (text, directory, name) in
            [("s3://b/p/k", "s3://b/p", "k"), ("s3://b/p/", "s3://b/p", ""), ("s3://b", "s3://b", "")]
        {
            assert_eq!(
                parse(text).unwrap(),
                Location::Bucket { directory: directory.parse().unwrap(), name: name.into() }
            );
        }
        assert!(["s3://", "s3://b/..", "s3://me:secret@b/k"].iter().all(|text| parse(text).is_err()));
    }

    #[test]
    fn the_parameters_of_a_url_stay_at_its_end() {
        let text = "s3://b/p/cluster-1?endpoint=http://h";
        let location = Location::of_input(Path::new(text), None).unwrap();
        assert_eq!(location.to_string(), text);
        assert_eq!(location.archive_url().unwrap().bucket.to_string(), "s3://b/p?endpoint=http://h");
    }
}
