//! Checks that the queue's bucket still has the objects that restored rows refer to.
//!
//! A tiered topic keeps its older records only in objects of a bucket. A backup has their list, but not their contents.
//! The check requests each object's size. Its bytes are verified when a consumer reads them.

use std::fmt;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, anyhow};
use triune_member::StoreList;
use triune_member::host::StateFiles;
use triune_mq::internal::tier;
use triune_storage::bucket::{self, BucketUrl, ObjectError, ObjectStore};
use triune_storage::{MemStore, OrderedStore as _, StoreView};

use super::phase::{Phase, ShowPhase};
use super::{Importer, ReadSeek, Verified};

/// The check of one backup, which goes through its groups. `Display` reports what has been found so far.
pub(crate) struct TieredCheck {
    /// Without a bucket, the objects are only counted.
    bucket: Option<Box<dyn ObjectStore>>,
    objects: u64,
    show: ShowPhase,
}

impl TieredCheck {
    /// Begins a check against the value of `--mq-bucket`, without making a request.
    pub(crate) fn new(url: Option<&BucketUrl>, show: ShowPhase) -> anyhow::Result<Self> {
        let bucket = url.map(|url| bucket::open(url, "--mq-bucket")).transpose();
        Ok(Self { bucket: bucket.map_err(|cause| anyhow!("cannot use --mq-bucket: {cause}"))?, objects: 0, show })
    }

    /// Checks all groups of a backup. It reads the whole file, but keeps only the list of objects.
    pub(crate) fn check_file(
        &mut self,
        file: &mut dyn ReadSeek,
        backup: Verified,
        stores: &StoreList,
    ) -> anyhow::Result<()> {
        for group in backup.groups() {
            let list = MemStore::new();
            let mut importer = Importer::new(&list);
            backup.read_rows(file, stores, group, &mut |row| {
                if row.0 == tier::OBJECTS_TABLE { importer.push(row) } else { Ok(()) }
            })?;
            importer.commit()?;
            self.check_rows(&*list.view()?)?;
        }
        Ok(())
    }

    /// Checks all groups of a data directory.
    pub(crate) fn check_groups(&mut self, files: &StateFiles) -> anyhow::Result<()> {
        files.by_group().try_for_each(|(_, rows)| self.check_rows(&*rows.view()?))
    }

    /// Checks the objects in the rows of one group. The error names an object that is missing or too short. It blocks
    /// its thread.
    fn check_rows(&mut self, rows: &dyn StoreView) -> anyhow::Result<()> {
        let objects = tier::objects_in_use(rows).context("cannot read the list of tiered objects")?;
        self.objects += objects.len() as u64;
        let Some(bucket) = self.bucket.as_deref().filter(|_| !objects.is_empty()) else { return Ok(()) };

        let meter = (self.show)(Phase::CheckingBucket { objects: objects.len() as u64 });
        let checked = AtomicU64::new(0);
        let check_all = |share: &[(String, u64)]| -> anyhow::Result<()> {
            for (key, bytes) in share {
                check_object(bucket, key, *bytes)?;
                meter(checked.fetch_add(1, Ordering::Relaxed) + 1);
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let shares = objects.chunks(objects.len().div_ceil(CONCURRENT_REQUESTS));
            let threads = Vec::from_iter(shares.map(|share| scope.spawn(|| check_all(share))));
            for thread in threads {
                thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            }
            Ok(())
        })
    }

    /// Whether the rows so far refer to any object.
    pub(crate) const fn has_objects(&self) -> bool {
        self.objects > 0
    }

    /// Whether the objects are looked up, and not only counted.
    pub(crate) const fn has_bucket(&self) -> bool {
        self.bucket.is_some()
    }
}

impl fmt::Display for TieredCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let objects = self.objects;
        let plural = if objects == 1 { "" } else { "s" };
        if self.has_bucket() {
            write!(f, "the bucket has the {objects} object{plural} of its tiered topics")
        } else {
            write!(f, "the older records of its tiered topics are in {objects} object{plural} in a bucket")
        }
    }
}

fn check_object(bucket: &dyn ObjectStore, key: &str, bytes_min: u64) -> anyhow::Result<()> {
    const ADVICE: &str = "restore the object, correct --mq-bucket, or omit it to continue without these records";
    match bucket.size(key) {
        Ok(bytes) if bytes >= bytes_min => Ok(()),
        Ok(bytes) => Err(anyhow!("the tiered object {key} has only {bytes} of {bytes_min} bytes; {ADVICE}")),
        Err(ObjectError::Missing) => Err(anyhow!("the tiered object {key} is missing from the bucket; {ADVICE}")),
        Err(error) => Err(anyhow!("cannot check the tiered object {key}: {error}")),
    }
}

/// A bucket can have millions of objects, and each request takes a round trip.
const CONCURRENT_REQUESTS: usize = 16;
