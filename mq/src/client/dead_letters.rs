//! Lists the records of a topic without a group, and sends dead letters back to their share groups.
//!
//! A letter is deleted only after its record is stored again. So an interrupted redrive can repeat a job, but cannot
//! lose one.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use futures_util::future::{BoxFuture, try_join_all};
use triune_listener::RequestKind;
use triune_member::{Error, ErrorKind};
use triune_transport::GroupId;

use super::Client;
use super::errors::{check, code_of, only};
use super::fetcher::decode;
use crate::calls::{self, IfMissing};
use crate::wire::{Api, ErrorCode, FetchPartition, FetchTopic};
use crate::{RawRecord, Setting, TopicDescription};

/// Reads the committed records that a partition had when the scan began.
struct Scan<'a> {
    client: &'a Client,
    topic: &'a TopicDescription,
    partition: i32,
    unread: Range<i64>,
}

/// Returns at most `count_max` records, each with its partition.
pub(super) fn peek<'a>(
    client: &'a Client,
    name: &'a str,
    count_max: usize,
) -> BoxFuture<'a, Result<Vec<(i32, RawRecord)>, Error>> {
    Box::pin(async move {
        let mut found = Vec::new();
        let Some(topic) = find(client, name).await? else { return Ok(found) };
        for partition in 0..topic.partitions {
            let mut scan = Scan::start(client, &topic, partition).await?;
            while found.len() < count_max
                && let Some(records) = scan.next().await?
            {
                found.extend(records.into_iter().map(|record| (partition, record)));
            }
            if found.len() >= count_max {
                break;
            }
        }
        found.truncate(count_max);
        Ok(found)
    })
}

/// Returns how many dead letters it has sent to their retry topics.
pub(super) fn redrive<'a>(client: &'a Client, name: &'a str) -> BoxFuture<'a, Result<u64, Error>> {
    Box::pin(async move {
        let mut count = 0;
        let Some(topic) = find(client, name).await? else { return Ok(count) };
        if topic.settings.get(Setting::TakesDeadLetters) == 0 {
            return Err(Error::new(ErrorKind::Invalid, format!("{name} is not a dead-letter topic")));
        }
        let mut retry_topics = BTreeSet::new();
        for partition in 0..topic.partitions {
            let mut scan = Scan::start(client, &topic, partition).await?;
            while let Some(letters) = scan.next().await? {
                let mut sends = Vec::new();
                for mut letter in letters {
                    let retry_topic = calls::restore_dead_letter(&mut letter);
                    count += u64::from(retry_topic.is_some());
                    if let Some(retry_topic) = &retry_topic
                        && retry_topics.insert(retry_topic.clone())
                    {
                        create_retry_topic(client, retry_topic).await?;
                    }
                    // Only a prefix can be deleted, so a letter that cannot be restored is appended again.
                    let target = Arc::from(retry_topic.as_deref().unwrap_or(name));
                    letter.timestamp_ms = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as i64);
                    sends.push(Arc::clone(&client.producers).send(Arc::clone(&client.context), target, letter));
                }
                try_join_all(sends).await?;
                scan.delete_read().await?;
            }
        }
        Ok(count)
    })
}

/// Creates a retry topic, unless it exists.
async fn create_retry_topic(client: &Client, name: &str) -> Result<(), Error> {
    if find(client, name).await?.is_some() {
        return Ok(());
    }
    let attempt = |_| async {
        let result = only(client.context.connect().call(&calls::create_retry_topic(name)).await?.topics)?;
        match result.error_code {
            ErrorCode::TOPIC_ALREADY_EXISTS => Ok(()),
            code => check(name, code, result.error_message),
        }
    };
    client.context.session.retry(RequestKind::IdempotentWrite, attempt).await
}

/// Looks up a topic. It exists only if the leader says so, and the user may describe it.
async fn find(client: &Client, name: &str) -> Result<Option<TopicDescription>, Error> {
    let attempt = |_| async {
        let response = client.context.connect().call(&calls::metadata(name, IfMissing::Fail)).await?;
        match check(name, only(response.topics)?.error_code, None) {
            Err(error) if code_of(&error) == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => return Ok(None),
            result => result?,
        }
        let unknown = || Error::new(ErrorKind::Unavailable, "this member does not know the topic yet");
        client.context.endpoint.describe(name).await.map(Some).ok_or_else(unknown)
    };
    client.context.session.retry(RequestKind::Read, attempt).await
}

impl<'a> Scan<'a> {
    async fn start(client: &'a Client, topic: &'a TopicDescription, partition: i32) -> Result<Self, Error> {
        let scan = Self { client, topic, partition, unread: 0..0 };
        let session = &client.context.session;
        let start = session.retry(RequestKind::Read, |_| scan.offset_at(calls::EARLIEST)).await?;
        let end = session.retry(RequestKind::Read, |_| scan.offset_at(calls::LATEST)).await?;
        Ok(Self { unread: start..end, ..scan })
    }

    /// Returns the records of the next fetch, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Vec<RawRecord>>, Error> {
        if self.unread.is_empty() {
            return Ok(None);
        }
        let (records, next_offset) = self.client.context.session.retry(RequestKind::Read, |_| self.fetch()).await?;
        // Compaction has removed the last records.
        if next_offset == self.unread.start {
            return Ok(None);
        }
        self.unread.start = next_offset.min(self.unread.end);
        Ok(Some(records))
    }

    /// Deletes the records that the scan has returned.
    async fn delete_read(&self) -> Result<(), Error> {
        let request = calls::delete_records(&self.topic.name, self.partition, self.unread.start);
        let attempt = |_| async {
            let result = only(only(self.call(&request).await?.topics)?.partitions)?;
            check(&self.topic.name, result.error_code, None)
        };
        self.client.context.session.retry(RequestKind::IdempotentWrite, attempt).await
    }

    async fn offset_at(&self, timestamp: i64) -> Result<i64, Error> {
        let response = self.call(&calls::list_offsets(&self.topic.name, [self.partition], timestamp)).await?;
        let found = only(only(response.topics)?.partitions)?;
        check(&self.topic.name, found.error_code, None)?;
        Ok(found.offset)
    }

    async fn fetch(&self) -> Result<(Vec<RawRecord>, i64), Error> {
        let Self { topic, partition, unread, .. } = self;
        let wanted = FetchPartition {
            partition: *partition,
            fetch_offset: unread.start,
            partition_max_bytes: FETCH_BYTES_MAX,
            ..Default::default()
        };
        let topic_id = u128::from_be_bytes(topic.id);
        let topics = vec![FetchTopic { topic: String::new(), topic_id, partitions: vec![wanted] }];
        let response = self.call(&calls::fetch(topics, 0)).await?;
        check(&topic.name, response.error_code, None)?;
        let fetched = only(only(response.responses)?.partitions)?;
        check(&topic.name, fetched.error_code, None)?;

        let mut next_offset = unread.start;
        let mut records = Vec::new();
        for batch in calls::committed_batches(fetched, &mut next_offset) {
            records.extend(decode(&topic.name, *partition, &batch).await?);
        }
        records.retain(|record| unread.contains(&record.offset));
        Ok((records, next_offset))
    }

    async fn call<A: Api>(&self, request: &A) -> Result<A::Response, Error> {
        let group = GroupId(self.topic.placement.group_of(self.partition));
        self.client.context.connect().call_in(group, request).await
    }
}

const FETCH_BYTES_MAX: i32 = 256 << 10;
