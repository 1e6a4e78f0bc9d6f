//! A bucket in an S3-compatible service. It is configured like AWS's own tools.
//!
//! It uses only PutObject, GetObject, HeadObject, ListObjectsV2 and DeleteObject. The servers disagree on conditional
//! puts, multipart uploads and the order of listings.

use std::error::Error;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;
use std::{env, fs, io};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::{Certificate, ClientOptions, ObjectStore as _, ObjectStoreExt as _, RetryConfig};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::{ObjectError, ObjectStore};

pub(super) struct S3 {
    store: AmazonS3,
    prefix: String,
    /// The setting to correct if the bucket does not exist.
    setting: &'static str,
}

/// Runs the connections, so that TLS takes no time from the member's runtime.
static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).thread_name("s3").enable_all().build()
});

impl S3 {
    /// Creates the client without making a request. The error says what is wrong with the configuration.
    pub(super) fn new(name: &str, prefix: &str, setting: &'static str) -> Result<Self, String> {
        #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
        let _already_installed = rustls::crypto::ring::default_provider().install_default();
        let build = |options: ClientOptions| {
            let options = options.with_allow_http(true).with_timeout(PUT_TIMEOUT);
            let mut builder = AmazonS3Builder::new().with_client_options(options);
            for (key, value) in configuration() {
                builder = builder.with_config(key, value);
            }
            let retry = RetryConfig { max_retries: 2, retry_timeout: GET_TIMEOUT, ..RetryConfig::default() };
            // Without bulk deletion, `object_store` sends DeleteObject instead of DeleteObjects.
            builder.with_bucket_name(name).with_disable_bulk_delete(true).with_retry(retry).build()
        };
        // The container image has no root certificates. If the client cannot be built with those of the system, the
        // second attempt uses the bundled ones.
        let bundled = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().flat_map(|der| Certificate::from_der(der));
        let store = build(ClientOptions::new())
            .or_else(|_| build(bundled.fold(ClientOptions::new(), ClientOptions::with_root_certificate)))
            .map_err(|error| format!("{error}; check the AWS variables and files"))?;
        Ok(Self { store, prefix: prefix.into(), setting })
    }

    /// Runs `request` for the object `key` on the runtime of the connections, and blocks until it completes.
    fn request<T>(
        &self,
        key: &str,
        timeout: Duration,
        request: impl AsyncFnOnce(&Path) -> object_store::Result<T>,
    ) -> Result<T, ObjectError> {
        let runtime = RUNTIME.as_ref().map_err(|error| ObjectError::Failed(error.to_string()))?;
        let path = Path::from(format!("{}{key}", self.prefix));
        match runtime.block_on(async { tokio::time::timeout(timeout, request(&path)).await }) {
            Ok(result) => result.map_err(|error| explain(&error, self.setting)),
            Err(_) => Err(ObjectError::Failed(format!("no response within {timeout:?}; {CHECK_SERVER}"))),
        }
    }
}

impl ObjectStore for S3 {
    fn put(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        // The archiver uploads a small object each second, and waits for it.
        let timeout = if object.len() <= SMALL_PUT_BYTES { GET_TIMEOUT } else { PUT_TIMEOUT };
        self.request(key, timeout, async |path| self.store.put(path, object.into()).await.map(drop))
    }

    fn publish(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.put(key, object)
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        // A check reads as much as an upload writes.
        let timeout = if range.end - range.start > LARGE_GET_BYTES { PUT_TIMEOUT } else { GET_TIMEOUT };
        self.request(key, timeout, async |path| {
            // The body arrives in many chunks, and each would wake this thread. A task collects them on the
            // connection's runtime instead. The set aborts it after a timeout.
            let store = self.store.clone();
            let path = path.clone();
            JoinSet::from_iter([async move { store.get_range(&path, range).await }]).join_all().await.remove(0)
        })
    }

    fn get(&self, key: &str) -> Result<Bytes, ObjectError> {
        self.request(key, PUT_TIMEOUT, async |path| {
            // As above, a task collects the chunks.
            let store = self.store.clone();
            let path = path.clone();
            JoinSet::from_iter([async move { store.get(&path).await?.bytes().await }]).join_all().await.remove(0)
        })
    }

    fn size(&self, key: &str) -> Result<u64, ObjectError> {
        self.request(key, GET_TIMEOUT, async |path| Ok(self.store.head(path).await?.size))
    }

    fn delete(&self, key: &str) -> Result<(), ObjectError> {
        self.request(key, GET_TIMEOUT, async |path| self.store.delete(path).await)
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, ObjectError> {
        // SeaweedFS 4.18 lists nothing if the listing starts after the name of the directory itself.
        let offset = (after > directory).then(|| Path::from(format!("{}{after}", self.prefix)));
        let listing = async |path: &Path| match &offset {
            Some(offset) => self.store.list_with_offset(Some(path), offset).try_collect().await,
            None => self.store.list(Some(path)).try_collect().await,
        };
        let objects: Vec<_> = self.request(directory, PUT_TIMEOUT, listing)?;
        let keys = objects.iter().filter_map(|object| object.location.as_ref().strip_prefix(&self.prefix));
        let mut keys = Vec::from_iter(keys.filter(|key| *key > after).map(str::to_owned));
        keys.sort_unstable();
        Ok(keys)
    }

    fn directories(&self, directory: &str) -> Result<Vec<String>, ObjectError> {
        let listing =
            self.request(directory, GET_TIMEOUT, async |path| self.store.list_with_delimiter(Some(path)).await)?;
        let mut names = Vec::from_iter(listing.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned));
        names.sort_unstable();
        Ok(names)
    }
}

/// Reads the profile in AWS's two files, which `object_store` does not read, and then the environment. Later values
/// take precedence.
fn configuration() -> Vec<(Key, String)> {
    let profile = env::var("AWS_PROFILE").unwrap_or_else(|_| "default".into());
    let files = [("AWS_CONFIG_FILE", ".aws/config"), ("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")];
    let paths =
        files.map(|(name, path)| env::var_os(name).map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(path))));
    let texts: Vec<_> = paths.iter().flatten().flat_map(fs::read_to_string).collect();
    let variables =
        env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let variables =
        variables.filter(|(name, _)| name.starts_with("AWS_")).map(|(name, value)| (name.to_lowercase(), value));
    merge(texts.iter().flat_map(|text| profile_in(text, &profile)), variables)
}

/// Merges the settings of the files and of the variables, and drops those that are unknown or empty.
fn merge(
    of_files: impl Iterator<Item = (String, String)>,
    variables: impl Iterator<Item = (String, String)>,
) -> Vec<(Key, String)> {
    let parse =
        |(name, value): (String, String)| Some((name.parse::<Key>().ok()?, value)).filter(|(_, it)| !it.is_empty());
    let variables: Vec<_> = variables.filter_map(parse).collect();
    // A key, its secret and its token belong together.
    let has_key = variables.iter().any(|(key, _)| *key == Key::AccessKeyId);
    let is_replaced = |key: &Key| has_key && matches!(key, Key::SecretAccessKey | Key::Token);
    of_files.filter_map(parse).filter(|(key, _)| !is_replaced(key)).chain(variables).collect()
}

/// Returns the names and values in the section of `profile`, from a file in AWS's INI format.
fn profile_in(text: &str, profile: &str) -> Vec<(String, String)> {
    let mut is_inside = false;
    let mut found = Vec::new();
    for line in text.lines().map(str::trim) {
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = section.trim_start_matches("profile ").trim() == profile;
        } else if let Some((name, value)) = line.split_once('=').filter(|_| is_inside) {
            found.push((name.trim().into(), value.trim().into()));
        }
    }
    found
}

/// Turns an error into advice. Its text contains the server's response, which can echo the access key and the session
/// token, so only the status and the code are kept.
fn explain(error: &object_store::Error, setting: &str) -> ObjectError {
    let text = error.to_string();
    let between = |before, after| Some(text.split_once(before)?.1.split_once(after)?.0);
    let code = between("<Code>", "</Code>").filter(|code| code.bytes().all(|byte| byte.is_ascii_alphabetic()));
    let code = code.unwrap_or("");
    let status = between("status code: ", " ").and_then(|it| it.parse::<u16>().ok());

    let advice = match (status, code) {
        (_, "NoSuchBucket" | "InvalidBucketName") => &format!("create the bucket, or correct {setting}"),
        // 416 means that the range lies beyond the end, so the object is too short.
        (Some(404 | 416), _) => return ObjectError::Missing,
        (Some(507), _) => "the bucket is full; free some space",
        (Some(_), _) if between("<Message>", "</Message>").is_some_and(|it| it.contains("quota")) => {
            "the bucket is full; raise its quota"
        }
        (Some(300..500), _) => "check the access key and its permissions, AWS_REGION, and this machine's clock",
        (Some(_), _) => CHECK_SERVER,
        // Without configured credentials, `object_store` queries EC2's metadata service at this path. That request
        // failed.
        (None, _) if text.contains("/latest/api/token") => {
            return ObjectError::Failed("found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into());
        }
        (None, _) => {
            let causes = std::iter::successors(Some(error as &dyn Error), |error| (*error).source());
            let cause = causes.filter(|cause| cause.is::<io::Error>()).last().map(ToString::to_string);
            return ObjectError::Failed(format!("{}; {CHECK_SERVER}", cause.as_deref().unwrap_or("no valid response")));
        }
    };
    ObjectError::Failed(format!("the server returned {} {code}; {advice}", status.unwrap_or(0)))
}

const CHECK_SERVER: &str = "check the server, AWS_ENDPOINT_URL and the network";
/// The timeout of an upload. It is enough for a full object of 64 MiB at 2 Mbit/s.
const PUT_TIMEOUT: Duration = Duration::from_secs(300);
const GET_TIMEOUT: Duration = Duration::from_secs(30);
/// A smaller upload has the timeout of a read.
const SMALL_PUT_BYTES: usize = 1 << 20;
/// A larger read has the timeout of an upload.
const LARGE_GET_BYTES: u64 = 6 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_in_the_variables_replaces_the_whole_key_of_the_profile() {
        let file = "[default]\nregion = a\n[profile p]\n# region = b\nregion=c\naws_session_token = t\n[q]\nregion = d";
        let with = |name: &str| merge(profile_in(file, "p").into_iter(), [(name.into(), "v".into())].into_iter());
        let [region, token] = [(Key::Region, "c".to_owned()), (Key::Token, "t".to_owned())];
        assert_eq!(with("aws_unknown"), [region.clone(), token]);
        assert_eq!(with("aws_access_key_id"), [region, (Key::AccessKeyId, "v".to_owned())]);
    }
}
