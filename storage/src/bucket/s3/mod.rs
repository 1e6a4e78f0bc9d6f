//! A bucket in an S3-compatible service. It is configured like AWS's own tools.
//!
//! It uses only PutObject, GetObject, HeadObject, ListObjectsV2 and DeleteObject. The servers disagree on conditional
//! puts, multipart uploads and the order of listings.

mod config;
mod http;

use std::error::Error;
use std::io;
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _, RetryConfig};
use tokio::runtime::Runtime;

use self::config::AccessKey;
use super::{ObjectError, ObjectStore, S3Url};

pub(super) struct S3 {
    store: AmazonS3,
    /// `None` with the role of a pod, task or machine, whose keys `object_store` renews.
    access_key: Option<Arc<AccessKey>>,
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
    pub(super) fn new(url: &S3Url, setting: &'static str) -> Result<Self, String> {
        let settings = config::read()?;
        let access_key = AccessKey::new(&settings).map(Arc::new);
        let mut builder = AmazonS3Builder::new().with_allow_http(true).with_http_connector(http::Connector);
        for (key, value) in settings {
            builder = builder.with_config(key, value);
        }
        if let Some(region) = &url.region {
            builder = builder.with_region(region);
        }
        if let Some(endpoint) = &url.endpoint {
            // With `Key::Endpoint`, AWS_ENDPOINT_URL_S3 would take precedence over the URL.
            builder = builder.with_config(Key::S3Endpoint, endpoint);
        }
        if let Some(access_key) = access_key.clone() {
            builder = builder.with_credentials(access_key);
        }
        let retry = RetryConfig { max_retries: 2, retry_timeout: RETRY_WINDOW, ..RetryConfig::default() };
        // Without bulk deletion, `object_store` sends DeleteObject instead of DeleteObjects.
        builder = builder.with_bucket_name(&url.name).with_disable_bulk_delete(true).with_retry(retry);
        let store = builder.build().map_err(|error| format!("{error}; check the AWS variables and files"))?;
        Ok(Self { store, access_key, prefix: url.prefix.clone(), setting })
    }

    /// Runs `request` for the object `key` on the runtime of the connections, and blocks until it completes.
    fn request<T>(&self, key: &str, request: impl AsyncFn(&Path) -> object_store::Result<T>) -> Result<T, ObjectError> {
        let runtime = RUNTIME.as_ref().map_err(|error| ObjectError::Failed(error.to_string()))?;
        let path = Path::from(format!("{}{key}", self.prefix));
        let send = || runtime.block_on(request(&path)).map_err(|error| explain(&error, self.setting));
        let Some(access_key) = &self.access_key else { return send() };

        let used = access_key.current();
        let result = send();
        // Any failure may mean that the key has expired. Servers use different codes for that, and may just close the
        // connection of a large upload.
        if matches!(result, Err(ObjectError::Failed(_))) {
            access_key.reload();
            if access_key.current() != used {
                return send();
            }
        }
        result
    }
}

impl ObjectStore for S3 {
    fn put(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.request(key, async |path| self.store.put(path, object.clone().into()).await.map(drop))
    }

    fn publish(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.put(key, object)
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        self.request(key, async |path| self.store.get_range(path, range.clone()).await)
    }

    fn get(&self, key: &str) -> Result<Bytes, ObjectError> {
        self.request(key, async |path| self.store.get(path).await?.bytes().await)
    }

    fn size(&self, key: &str) -> Result<u64, ObjectError> {
        self.request(key, async |path| Ok(self.store.head(path).await?.size))
    }

    fn delete(&self, key: &str) -> Result<(), ObjectError> {
        self.request(key, async |path| self.store.delete(path).await)
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, ObjectError> {
        // SeaweedFS 4.18 lists nothing if the listing starts after the name of the directory itself.
        let offset = (after > directory).then(|| Path::from(format!("{}{after}", self.prefix)));
        let listing = async |path: &Path| match &offset {
            Some(offset) => self.store.list_with_offset(Some(path), offset).try_collect().await,
            None => self.store.list(Some(path)).try_collect().await,
        };
        let objects: Vec<_> = self.request(directory, listing)?;
        let keys = objects.iter().filter_map(|object| object.location.as_ref().strip_prefix(&self.prefix));
        let mut keys = Vec::from_iter(keys.filter(|key| *key > after).map(str::to_owned));
        keys.sort_unstable();
        Ok(keys)
    }

    fn directories(&self, directory: &str) -> Result<Vec<String>, ObjectError> {
        let listing = self.request(directory, async |path| self.store.list_with_delimiter(Some(path)).await)?;
        let mut names = Vec::from_iter(listing.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned));
        names.sort_unstable();
        Ok(names)
    }
}

/// Turns an error into advice. Its text contains the server's response, which can echo the access key and the session
/// token, so only the status and the code are kept.
fn explain(error: &object_store::Error, setting: &str) -> ObjectError {
    let text = error.to_string();
    let between = |before, after| Some(text.split_once(before)?.1.split_once(after)?.0);
    let code = between("<Code>", "</Code>").filter(|code| code.bytes().all(|byte| byte.is_ascii_alphabetic()));
    let code = code.unwrap_or("");
    let status = between("status code: ", " ").and_then(|it| it.parse::<u16>().ok());
    let message = between("<Message>", "</Message>").unwrap_or("").to_lowercase();

    let advice = match (status, code) {
        (_, "NoSuchBucket" | "InvalidBucketName") => &format!("create the bucket, or correct {setting}"),
        // 416 means that the range lies beyond the end, so the object is too short.
        (Some(404 | 416), _) => return ObjectError::Missing,
        (Some(507), _) => "the bucket is full; free some space",
        (Some(_), _) if message.contains("quota") => "the bucket is full; raise its quota",
        (Some(400), _) if message.contains("content-md5") => {
            "the bucket requires checksums, as with object lock; set AWS_CHECKSUM_ALGORITHM=sha256"
        }
        (_, "AuthorizationHeaderMalformed") if message.contains("region") => WRONG_REGION,
        (Some(300..500), _) => "check the access key and its permissions, the region, and this machine's clock",
        (Some(_), _) => CHECK_SERVER,
        (None, _) if text.contains("redirect without LOCATION") => return ObjectError::Failed(WRONG_REGION.into()),
        // Without configured credentials, `object_store` queries EC2's metadata service at this path. That request
        // failed.
        (None, _) if text.contains("/latest/api/token") => {
            return ObjectError::Failed("found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into());
        }
        (None, _) => {
            let causes = std::iter::successors(Some(error as &dyn Error), |error| (*error).source());
            let cause = causes.filter(|cause| cause.is::<io::Error>()).last().map(ToString::to_string);
            if cause.as_ref().is_some_and(|cause| cause.starts_with("invalid peer certificate")) {
                return ObjectError::Failed(REJECTED_CERTIFICATE.into());
            }
            return ObjectError::Failed(format!("{}; {CHECK_SERVER}", cause.as_deref().unwrap_or("no valid response")));
        }
    };
    ObjectError::Failed(format!("the server returned {} {code}; {advice}", status.unwrap_or(0)))
}

const CHECK_SERVER: &str = "check the server, the network, and AWS_ENDPOINT_URL or the URL's ?endpoint=";
const REJECTED_CERTIFICATE: &str = "the server's certificate is rejected; it must be current, have X.509 version 3 and the \
    host in its subjectAltName, not be marked as a CA, and have an issuer that the system or SSL_CERT_FILE trusts";
const WRONG_REGION: &str = "the bucket is in another region; set AWS_REGION, or add ?region= to the URL";
/// A request that fails later than this after its start is not retried.
const RETRY_WINDOW: Duration = Duration::from_secs(15);
