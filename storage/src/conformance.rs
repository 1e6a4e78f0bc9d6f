//! The suite that an implementation of [`Disk`] or [`OrderedStore`] should pass, power loss included.
//!
//! Pass each check a closure that creates an empty instance. A failed check returns a [`Violation`] with the rule and
//! the seed. [`log_survives_power_loss`] runs the log on your disk; the log's guarantees hold only on a disk that
//! passes.
//!
//! ```
//! use triune_storage::conformance::{self, MemPower};
//! conformance::check_disk_contract(&mut || Ok(std::sync::Arc::new(triune_storage::MemDisk::new())))?;
//! conformance::disk_survives_power_loss(&mut || Ok(Box::new(MemPower::new())), 20)?;
//! # Ok::<(), conformance::Violation>(())
//! ```

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::{
    Direction, Disk, DiskError, Entry, Epoch, Fate, Index, IoSeq, MemDisk, OpenMode, OrderedStore, Position,
    StoreBatch, StreamBatch, StreamId, Table, Wal, WalConfig,
};

/// A rule that was broken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{rule}: {detail}")]
pub struct Violation {
    /// The rule, as the trait documents it.
    pub rule: &'static str,
    /// What the check observed, with the seed.
    pub detail: String,
}

impl Violation {
    /// Creates a violation. A factory can also return one if it fails.
    pub fn new(rule: &'static str, detail: impl fmt::Display) -> Self {
        Self { rule, detail: detail.to_string() }
    }
}

/// A disk whose power can be cut.
pub trait PowerLoss {
    /// The disk as it is now.
    ///
    /// # Errors
    /// When it cannot be opened.
    fn disk(&mut self) -> Result<Arc<dyn Disk>, Violation>;

    /// Cuts the power. All open files become invalid, and `seed` selects which unsynced data is lost.
    fn cut(&mut self, seed: u64);
}

/// [`PowerLoss`] for [`MemDisk`]: sectors lost, kept or torn at random.
#[derive(Debug, Default)]
pub struct MemPower {
    disk: MemDisk,
}

impl MemPower {
    /// An empty disk.
    pub fn new() -> Self {
        Self::default()
    }
}

impl PowerLoss for MemPower {
    fn disk(&mut self) -> Result<Arc<dyn Disk>, Violation> {
        Ok(Arc::new(self.disk.clone()))
    }

    fn cut(&mut self, seed: u64) {
        let mut rng = SplitMix(seed);
        self.disk = self.disk.power_loss(&mut |_| match rng.below(3) {
            0 => Fate::Lost,
            1 => Fate::Kept,
            _ => Fate::Torn,
        });
    }
}

/// Creates a new, empty instance of what is checked.
type Make<'a, T> = &'a mut dyn FnMut() -> Result<T, Violation>;

/// Checks the reads, writes, names and errors of a disk, without power loss.
///
/// # Errors
/// The first rule broken.
pub fn check_disk_contract(make: Make<'_, Arc<dyn Disk>>) -> Result<(), Violation> {
    let disk = make()?;
    let rule = "open modes";
    require(rule, matches!(disk.open("a", OpenMode::Read), Err(DiskError::NotFound { .. })), "read of an absent file")?;
    require(
        rule,
        matches!(disk.open("a", OpenMode::Write), Err(DiskError::NotFound { .. })),
        "write of an absent file",
    )?;
    let file = must(rule, disk.open("a", OpenMode::CreateNew))?;
    require(rule, matches!(disk.open("a", OpenMode::CreateNew), Err(DiskError::Exists { .. })), "create new twice")?;
    must(rule, disk.open("a", OpenMode::Create))?;

    let rule = "writes are read back, gaps read as zero";
    must(rule, file.write_at(10, b"ten"))?;
    must(rule, file.write_vectored_at(20, &[b"twenty", b"", b" one"]))?;
    let mut buf = [9; 40];
    let got = must(rule, file.read_at(0, &mut buf))?;
    let mut wanted = [0; 30];
    wanted.get_mut(10..13).unwrap_or_default().copy_from_slice(b"ten");
    wanted.get_mut(20..30).unwrap_or_default().copy_from_slice(b"twenty one");
    require(rule, buf.get(..got) == Some(wanted.as_slice()), format!("{:?}", buf.get(..got)))?;
    require(rule, must(rule, file.read_at(99, &mut buf))? == 0, "a read past the end returns bytes")?;

    let rule = "lengths";
    must(rule, file.set_len(12))?;
    must(rule, file.set_len(20))?;
    let got = must(rule, file.read_at(10, &mut buf))?;
    require(rule, buf.get(..got) == Some(b"te\0\0\0\0\0\0\0\0".as_slice()), "truncated bytes reappeared")?;
    must(rule, file.allocate(5000))?;
    require(rule, must(rule, file.len())? == 5000, "allocate grows the file")?;
    must(rule, file.allocate(100))?;
    require(rule, must(rule, file.len())? == 5000, "allocate does not shrink it")?;

    let rule = "names";
    must(rule, disk.create_dir_all("d/e"))?;
    must(rule, disk.open("d/e/f", OpenMode::Create))?;
    must(rule, disk.open("d/b", OpenMode::Create))?;
    require(rule, must(rule, disk.list("d"))? == ["b", "e"], "list is sorted, files and directories")?;
    require(rule, must(rule, disk.list("nowhere"))?.is_empty(), "an absent directory is empty")?;
    must(rule, disk.rename("a", "d/b"))?;
    require(rule, must(rule, must(rule, disk.open("d/b", OpenMode::Read))?.len())? == 5000, "rename replaces")?;
    require(rule, must(rule, file.len())? == 5000, "an open file outlives its rename")?;
    require(rule, matches!(disk.rename("a", "z"), Err(DiskError::NotFound { .. })), "rename of an absent file")?;
    must(rule, disk.remove("d/b"))?;
    must(rule, file.read_at(0, &mut buf))?;
    require(rule, matches!(disk.remove("d/b"), Err(DiskError::NotFound { .. })), "remove of an absent file")?;
    must(rule, disk.rename("d", "moved"))?;
    require(rule, must(rule, disk.list("moved/e"))? == ["f"], "a directory moves with all below")?;
    must(rule, disk.remove_dir_all("moved"))?;
    must(rule, disk.remove_dir_all("moved"))?;
    require(rule, must(rule, disk.list("moved"))?.is_empty(), "remove_dir_all leaves something")?;
    must(rule, disk.sync_dir(""))
}

/// Checks, for `seeds` rounds, that synced bytes and names survive a power loss, and that an unsynced rename leaves one
/// of the two names.
///
/// # Errors
/// The first rule broken.
pub fn disk_survives_power_loss(make: Make<'_, Box<dyn PowerLoss>>, seeds: u64) -> Result<(), Violation> {
    for seed in 0..seeds {
        let mut power = make()?;
        let rule = "synced bytes under synced names survive";
        let disk = power.disk()?;
        must(rule, disk.create_dir_all("d"))?;
        must(rule, disk.sync_dir(""))?;
        let file = must(rule, disk.open("d/a", OpenMode::CreateNew))?;
        let mut rng = SplitMix(seed);
        let kept: Vec<u8> = (0..rng.below(20_000) + 1).map(|_| rng.next() as u8).collect();
        must(rule, file.write_at(0, &kept))?;
        must(rule, file.sync())?;
        must(rule, disk.sync_dir("d"))?;
        // The remaining writes are unsynced. They follow the synced bytes, which must not change.
        must(rule, file.write_at(kept.len() as u64, &[7; 3000]))?;
        must(rule, disk.open("d/new", OpenMode::Create).map(drop))?;
        must(rule, disk.rename("d/a", "d/b"))?;
        drop((file, disk));
        power.cut(seed);

        let disk = power.disk()?;
        let names = must(rule, disk.list("d"))?;
        let rule = "a rename is all or nothing";
        let found: Vec<&String> = names.iter().filter(|name| *name == "a" || *name == "b").collect();
        let [name] = found.as_slice() else {
            return Err(Violation::new(rule, format!("seed {seed}: {names:?}")));
        };
        let rule = "synced bytes under synced names survive";
        let file = must(rule, disk.open(&format!("d/{name}"), OpenMode::Write))?;
        let mut back = vec![0; kept.len()];
        let got = must(rule, file.read_at(0, &mut back))?;
        require(rule, got == kept.len() && back == kept, format!("seed {seed}: {got} bytes read back, or others"))?;
    }
    Ok(())
}

/// Runs the log on this disk for `seeds` rounds. Each round writes, cuts the power and reopens. All synced entries must
/// be recovered in order, and none may be reported as faulty.
///
/// # Errors
/// The first rule broken.
pub fn log_survives_power_loss(make: Make<'_, Box<dyn PowerLoss>>, seeds: u64) -> Result<(), Violation> {
    let rule = "a synced batch is recovered";
    let config = || WalConfig { segment_bytes: 16 << 10, ..WalConfig::default() };
    for seed in 0..seeds {
        let mut power = make()?;
        let mut rng = SplitMix(seed);
        // The last index that was appended, the last that was synced, and the last that was released.
        let mut written = 0u64;
        let mut durable = 0u64;
        let mut base = 0u64;
        for _ in 0..4 {
            let (mut wal, recovered) = must(rule, Wal::open(power.disk()?, "wal", config()))?;
            let stream = recovered.streams.get(&StreamId(1));
            let last = stream.map_or(0, |s| s.last.index.0);
            let seen = format!("seed {seed}: durable {durable}, written {written}, recovered {last}");
            require(rule, (durable..=written).contains(&last), &seen)?;
            require("power loss is not reported as corruption", !recovered.is_faulty(), &seen)?;
            base = base.max(stream.map_or(0, |s| s.base.index.0));
            if last > base {
                let found = must(rule, wal.reader().read(StreamId(1), Index(base + 1)..=Index(last), usize::MAX))?;
                let same = found.iter().zip(base + 1..).all(|(entry, i)| *entry == sample(i));
                require(rule, same && found.len() as u64 == last - base, &seen)?;
            }

            written = last;
            durable = last;
            for _ in 0..rng.below(30) {
                let n = rng.below(3) + 1;
                let entries: Vec<Entry> = (written + 1..=written + n).map(sample).collect();
                let batch = StreamBatch {
                    stream: StreamId(1),
                    seq: IoSeq(written + 1),
                    epoch: Epoch(1),
                    entries,
                    ..StreamBatch::default()
                };
                must(rule, wal.append(&[batch]))?;
                written += n;
                if rng.below(3) == 0 {
                    must(rule, wal.sync())?;
                    durable = written;
                }
                if rng.below(8) == 0 {
                    wal.release(StreamId(1), Index(rng.below(durable + 1)));
                }
            }
            drop(wal);
            power.cut(rng.next());
        }
    }
    Ok(())
}

/// Checks the batches, deletes, ranges and views of a store, without power loss.
///
/// # Errors
/// The first rule broken.
pub fn check_store_contract(make: Make<'_, Box<dyn OrderedStore>>) -> Result<(), Violation> {
    let store = make()?;
    let t1 = Table(1);
    let t2 = Table(2);
    let rule = "a batch is applied in order, tables are independent";
    let key = |k: &'static str| Bytes::from_static(k.as_bytes());
    let put = |t, k, v| (t, key(k), Some(key(v)));
    must(rule, store.commit(StoreBatch { ops: vec![put(t1, "b", "2"), put(t1, "a", "1"), put(t1, "b", "3")] }))?;
    must(rule, store.commit(StoreBatch { ops: vec![put(t1, "c", ""), put(t2, "b", "other"), put(t1, "d", "4")] }))?;
    let get = |t, k: &str| must(rule, store.get(t, k.as_bytes()));
    require(rule, get(t1, "b")? == Some(key("3")), "the later of two puts wins")?;
    require(rule, get(t2, "b")? == Some(key("other")), "another table")?;
    require(rule, get(t1, "c")? == Some(Bytes::new()), "an empty value is a value")?;
    require(rule, get(t1, "x")?.is_none() && get(Table(200), "b")?.is_none(), "absent keys and tables")?;

    let rule = "a view does not change while it is held";
    let view = must(rule, store.view())?;
    must(rule, store.commit(StoreBatch { ops: vec![(t1, key("a"), None), put(t1, "b", "5")] }))?;
    let old = (must(rule, view.get(t1, b"a"))?, must(rule, view.get(t1, b"b"))?);
    require(rule, old == (Some(key("1")), Some(key("3"))), format!("{old:?}"))?;
    drop(view);
    require(rule, get(t1, "a")?.is_none() && get(t1, "b")? == Some(key("5")), "a new view sees the commit")?;

    let rule = "scans are ordered, bounded and stop on request";
    let scan = |low: Bound<&[u8]>, high: Bound<&[u8]>, direction: Direction, limit: usize| {
        let mut seen = String::new();
        let view = must(rule, store.view())?;
        let visit = &mut |k: &[u8], _: &[u8]| {
            seen.push_str(&String::from_utf8_lossy(k));
            seen.len() < limit
        };
        must(rule, view.scan_directed(t1, (low, high), direction, visit))?;
        Ok(seen)
    };
    use Bound::{Excluded, Included, Unbounded};
    for (low, high, direction, limit, wanted) in [
        (Unbounded, Unbounded, Direction::Forward, 9, "bcd"),
        (Unbounded, Unbounded, Direction::Reverse, 9, "dcb"),
        (Unbounded, Unbounded, Direction::Forward, 2, "bc"),
        (Included(b"b".as_slice()), Excluded(b"d".as_slice()), Direction::Forward, 9, "bc"),
        (Excluded(b"b".as_slice()), Included(b"d".as_slice()), Direction::Reverse, 9, "dc"),
        (Included(b"c".as_slice()), Included(b"c".as_slice()), Direction::Forward, 9, "c"),
        (Excluded(b"c".as_slice()), Excluded(b"c".as_slice()), Direction::Forward, 9, ""),
        (Included(b"d".as_slice()), Included(b"b".as_slice()), Direction::Forward, 9, ""),
    ] {
        let seen = scan(low, high, direction, limit)?;
        require(rule, seen == wanted, format!("{low:?} {high:?} {direction:?}: {seen}, not {wanted}"))?;
    }
    Ok(())
}

/// Checks, for `seeds` rounds, that committed batches survive a power loss and that later ones are atomic. `open` opens
/// the store on the disk.
///
/// # Errors
/// The first rule broken.
pub fn store_survives_power_loss(
    make: Make<'_, Box<dyn PowerLoss>>,
    open: &mut dyn FnMut(Arc<dyn Disk>) -> Result<Box<dyn OrderedStore>, Violation>,
    seeds: u64,
) -> Result<(), Violation> {
    let rule = "a committed batch survives whole";
    for seed in 0..seeds {
        let mut power = make()?;
        let mut rng = SplitMix(seed);
        let mut committed = 0u64;
        for _ in 0..3 {
            let store = open(power.disk()?)?;
            let mut seen = Vec::new();
            let view = must(rule, store.view())?;
            let visit = &mut |_: &[u8], value: &[u8]| {
                seen.push(value.to_vec());
                true
            };
            must(rule, view.scan(Table(1), (Bound::Unbounded, Bound::Unbounded), visit))?;
            let wanted = committed.to_le_bytes();
            let whole = seen.iter().all(|value| *value == wanted) && (committed == 0 || seen.len() == KEYS as usize);
            require(rule, whole, format!("seed {seed}: batch {committed}, found {seen:?}"))?;
            drop(view);
            for _ in 0..rng.below(6) {
                let value = Bytes::copy_from_slice(&(committed + 1).to_le_bytes());
                let ops = (0..KEYS).map(|k| (Table(1), Bytes::copy_from_slice(&[k]), Some(value.clone()))).collect();
                must(rule, store.commit(StoreBatch { ops }))?;
                committed += 1;
            }
            drop(store);
            power.cut(rng.next());
        }
    }
    Ok(())
}

/// The entry that the check of the log writes at `index`.
fn sample(index: u64) -> Entry {
    let bytes = |n: u64| Bytes::from(vec![index as u8; (index * n % 700) as usize]);
    Entry {
        position: Position::new(1, index),
        kind: 1,
        head: bytes(31),
        sections: vec![bytes(7); (index % 3) as usize],
    }
}

/// Reports a violation of `rule` unless the condition holds.
fn require(rule: &'static str, holds: bool, detail: impl fmt::Display) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation::new(rule, detail)) }
}

/// Reports the error of an operation that must succeed as a violation of `rule`.
fn must<T, E: fmt::Display>(rule: &'static str, result: Result<T, E>) -> Result<T, Violation> {
    result.map_err(|error| Violation::new(rule, error))
}

/// The random generator splitmix64. A seed reproduces a failure.
struct SplitMix(u64);

impl SplitMix {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        x ^ (x >> 31)
    }

    fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
}

/// The number of keys in each batch of the store's power-loss check.
const KEYS: u8 = 40;
