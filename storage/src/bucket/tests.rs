//! Tests URLs, directory listings, and the probe against the defects of real servers.

use super::mem::MemObjects;
use super::*;
use crate::testdir::TestDir;

#[cfg(feature = "s3")]
#[test]
fn a_url_can_name_its_region_and_endpoint() {
    let normalized = |text: &str| text.parse::<BucketUrl>().map(|url| url.to_string());
    for text in ["s3://b", "s3://b?region=r", "s3://b/p?endpoint=http://[::1]:9000", "/what?region=/"] {
        assert_eq!(normalized(text).unwrap(), text);
    }
    assert_eq!(normalized("s3://b/p/?endpoint=https://h/&region=r").unwrap(), "s3://b/p?region=r&endpoint=https://h");
    for query in [
        "",
        "zone=z",
        "region=",
        "region=r/key",
        "region=r&region=s",
        "endpoint=h",
        "endpoint=http://",
        "endpoint=http://h/key",
        "endpoint=http://me:secret@h",
    ] {
        assert!(normalized(&format!("s3://b?{query}")).is_err(), "{query}");
    }
}

#[test]
fn a_directory_lists_like_a_server() {
    let dir = TestDir::new("bucket");
    std::fs::create_dir_all(dir.path()).unwrap();
    std::fs::write(dir.path().join(".DS_Store"), "not an object").unwrap();
    let directory = open(&BucketUrl::Directory(dir.path().into()), "--test").unwrap();
    for store in [&*directory, &MemObjects::default()] {
        for key in ["a/2/y", "a/1/x", "a/2/x", "a/z", "a-b", "b/1"] {
            store.publish(key, "first".into()).unwrap();
        }
        store.publish("a/z", "new".into()).unwrap();
        assert_eq!((store.get("a/z").unwrap(), store.size("a/z")), ("new".into(), Ok(3)));
        assert_eq!(store.list("", "").unwrap(), ["a-b", "a/1/x", "a/2/x", "a/2/y", "a/z", "b/1"]);
        assert_eq!(store.list("a/", "a/2/x").unwrap(), ["a/2/y", "a/z"]);
        assert_eq!(store.list("c/", ""), Ok(Vec::new()));
        assert_eq!(store.directories("a/").unwrap(), ["1", "2"]);

        store.delete("a/1/x").unwrap();
        assert_eq!(store.directories("a/").unwrap(), ["2"]);
        assert_eq!(store.get("a/1/x"), Err(ObjectError::Missing));
    }
}

#[test]
fn a_missing_directory_is_a_failure_and_not_an_empty_bucket() {
    let dir = TestDir::new("unmounted");
    let directory = open(&BucketUrl::Directory(dir.path().join("absent")), "--test").unwrap();
    assert!(matches!(directory.list("", ""), Err(ObjectError::Failed(cause)) if cause.contains("correct --test")));
}

#[derive(Clone, Copy, PartialEq)]
enum Defect {
    IgnoresRanges,
    IgnoresDeletions,
    RejectsMissingKeys,
}

struct Server(MemObjects, Defect);

impl ObjectStore for Server {
    fn put(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.0.put(key, object)
    }

    fn publish(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.0.publish(key, object)
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        match (self.1, self.0.get_range(key, range)) {
            (Defect::IgnoresRanges, _) => self.get(key),
            (Defect::RejectsMissingKeys, Err(_)) => Err(ObjectError::Failed("403".into())),
            (_, result) => result,
        }
    }

    fn get(&self, key: &str) -> Result<Bytes, ObjectError> {
        self.0.get(key)
    }

    fn size(&self, key: &str) -> Result<u64, ObjectError> {
        self.0.size(key)
    }

    fn delete(&self, key: &str) -> Result<(), ObjectError> {
        if self.1 == Defect::IgnoresDeletions { Ok(()) } else { self.0.delete(key) }
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, ObjectError> {
        self.0.list(directory, after)
    }

    fn directories(&self, directory: &str) -> Result<Vec<String>, ObjectError> {
        self.0.directories(directory)
    }
}

#[test]
fn the_probe_names_what_a_server_gets_wrong() {
    assert!(probe(&MemObjects::default(), "key").is_ok());
    for (defect, expected) in [
        (Defect::IgnoresRanges, "a range read returned wrong data"),
        (Defect::IgnoresDeletions, "can still be read"),
        (Defect::RejectsMissingKeys, "s3:ListBucket"),
    ] {
        let result = probe(&Server(MemObjects::default(), defect), "key");
        assert!(matches!(result, Err(ObjectError::Failed(cause)) if cause.contains(expected)), "{expected}");
    }
}
