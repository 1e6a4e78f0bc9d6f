//! The queue without a cluster: opens a folder, appends its arguments, prints the unread records and commits its offset.
//!
//! ```text
//! cargo run -p triune-mq --example embedded -- orders.data placed paid     # prints offsets 0 and 1
//! cargo run -p triune-mq --example embedded -- orders.data shipped         # prints offset 2
//! ```
//! There is no log here, so a change is durable after the next `checkpoint`. Records and offsets are committed together.

#![allow(clippy::print_stdout, reason = "an example")]

use std::error::Error;
use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::time::SystemTime;

use triune_mq::group::{Answer, Coordinator, Entry, Op, Query, Topic};
use triune_mq::wire::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetFetchRequest,
};
use triune_mq::{Append, Batch, Fetch, FetchPartition, NewTopic, Plan, Queue, Record, SegmentStore, tables};
use triune_storage::{FileDisk, OrderedStore, RedbConfig, RedbStore, StoreBatch};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const TOPIC: &str = "orders";
const GROUP: &str = "printer";

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let mut folder = Folder::open(&arguments.next().ok_or("usage: embedded FOLDER [VALUE]...")?)?;
    let now_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64;
    if folder.queue.topic(TOPIC).is_none() {
        folder.queue.create_topic(&NewTopic::new(TOPIC, 1), now_ms)?;
    }
    for value in arguments {
        let record = Record { timestamp_ms: now_ms.cast_signed(), value: Some(value.into()), ..Record::default() };
        folder
            .queue
            .append(&Append { topic: TOPIC.into(), partition: 0, batch: Batch::build(&[record], None) }, now_ms)?;
    }
    folder.checkpoint()?;

    let mut offset = folder.committed_offset().unwrap_or(0);
    while let batches @ [.., last] = folder.read(offset)?.as_slice() {
        for record in batches.iter().map(Batch::records).collect::<std::result::Result<Vec<_>, _>>()?.concat() {
            println!("{} {}", record.offset, record.value.unwrap_or_default().escape_ascii());
        }
        offset = last.end_offset();
    }
    folder.commit_offset(offset, now_ms)?;
    folder.checkpoint()
}

struct Folder {
    store: Arc<dyn OrderedStore>,
    queue: Queue,
    groups: Coordinator,
}

impl Folder {
    /// Creates the folder if necessary, and locks it against other processes.
    fn open(path: &str) -> Result<Self> {
        let disk = Arc::new(FileDisk::open(path)?);
        let rows = RedbStore::open(&*disk, "state", RedbConfig::default())?;
        let store: Arc<dyn OrderedStore> = Arc::new(SegmentStore::open(rows, disk, "segments")?);
        let (mut groups, mut loaded) = (Coordinator::default(), Ok(()));
        store.view()?.scan(tables::GROUPS, (Unbounded, Unbounded), false, &mut |key, row| {
            loaded = groups.load_row(key, row);
            loaded.is_ok()
        })?;
        loaded?;
        Ok(Self { queue: Queue::load(Arc::clone(&store))?, store, groups })
    }

    fn checkpoint(&mut self) -> Result<()> {
        let mut rows = StoreBatch::default();
        self.queue.take_rows(&mut rows);
        self.queue.sweep(&mut rows)?;
        rows.ops.extend(self.groups.take_rows().map(|(key, row)| (tables::GROUPS, key, row)));
        self.store.commit(rows)?;
        self.queue.rows_done(0);
        Ok(())
    }

    fn read(&self, offset: i64) -> Result<Vec<Batch>> {
        let bytes_max = 1 << 20;
        let partitions = vec![FetchPartition { topic: TOPIC.into(), partition: 0, offset, bytes_max }];
        let plan = self.queue.fetch(&Fetch { partitions, bytes_max, ..Fetch::default() });
        Ok(plan.finish().remove(0)?.batches().collect())
    }

    fn committed_offset(&self) -> Option<i64> {
        let request = OffsetFetchRequest { group_id: GROUP.into(), ..Default::default() };
        let Answer::Offsets(topics) = self.groups.read(Query::Offsets(request)) else { return None };
        Some(topics.first()?.partitions.first()?.committed_offset)
    }

    fn commit_offset(&mut self, committed_offset: i64, now_ms: u64) -> Result<()> {
        let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: TOPIC.into(), partitions }];
        let op = Op::Commit(OffsetCommitRequest { group_id: GROUP.into(), topics, ..Default::default() });
        let topic = &|name: &str| {
            self.queue.topic(name).map(|it| Topic { id: u128::from_be_bytes(it.id), partitions: it.partitions })
        };
        match self.groups.apply(Entry { stamp_ms: now_ms, unique: now_ms.into(), topic }, &op) {
            _ if self.committed_offset() == Some(committed_offset) => Ok(()),
            answer => Err(format!("cannot commit the offset: {answer:?}").into()),
        }
    }
}
