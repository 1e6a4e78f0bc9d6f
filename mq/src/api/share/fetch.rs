//! ShareFetch: applies the acknowledgements, then acquires records or waits for them.
//!
//! Each round reads which records are available from the local replica of a group, reads those records, and logs an
//! acquisition that locks them for this consumer. Only the acquired records are returned. Before that, it initializes
//! the start offsets of new partitions, and archives the records whose last delivery attempt has timed out.
//!
//! 1. A poll that finds nothing reads only the local replica, and logs nothing.
//! 2. A response has the records of one replicated group, and at most 1 MiB of them beyond its first batch.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{FutureExt as _, select_all};
use tokio::time::{Instant, sleep};
use triune_member::api::{Consistency, RequestError};
use triune_transport::GroupId;

use super::acknowledge::{Topics, by_topic, name_of, partitions_of};
use super::sessions::{CLOSE, Change, Consumer, Name, OPEN};
use super::{ShareHandler, code_in, share_settings, write_share};
use crate::api::errors::{Kind, Rejection, code_of};
use crate::api::list_offsets::{IsolationLevel, find_offsets};
use crate::api::permissions::Permissions;
use crate::api::produce::DECODERS;
use crate::api::response_budget::ResponseBudget;
use crate::api::session::Session;
use crate::api::{LEADER_WAIT_MAX, embedded};
use crate::names::retry_topic;
use crate::share::{Acquire, Availability, Hold, Offer, OfferPlan, Op, Partition, Poll, ShareReply, Start};
use crate::store::requests;
use crate::tasks::reads::{blocking, finish};
use crate::wire::{
    AcquiredRecords, ErrorCode, Records, ShareFetchRequest, ShareFetchResponse, ShareFetchedPartition,
    ShareFetchedTopic,
};
use crate::{Batch, Fetch, OffsetQuery, OffsetTarget};

/// The partitions of a response, and the memory reserved for them.
struct Found<'k> {
    partitions: BTreeMap<Partition, ShareFetchedPartition>,
    budget: &'k mut ResponseBudget,
}

/// The result of one attempt to acquire records in a group.
enum AcquireOutcome {
    /// The records are in [`Search::found`], unless the search only waits for them.
    Records,
    /// There were none. `fetch` waits for new records, and locks may have expired after `retry`.
    Nothing { fetch: Fetch, retry: Duration },
}

/// One ShareFetch while it looks for records.
struct Search<'a, 'k> {
    consumer: &'a Consumer,
    topics: &'a Topics,
    /// A poll for each replicated group, in the order in which they are tried.
    polls: Vec<(GroupId, Poll)>,
    /// The groups whose exhausted records were archived. That happens once, as the dead-letter topic may reject them.
    has_archived: Vec<GroupId>,
    /// Whether the search ends when records are available, without acquiring them.
    only_waits: bool,
    found: &'a mut Found<'k>,
}

impl ShareHandler {
    /// Serves a ShareFetch. The caller keeps `budget` until the response is written.
    pub(in crate::api) async fn share_fetch(
        &self,
        session: &mut Session<'_>,
        request: ShareFetchRequest,
        budget: &mut ResponseBudget,
    ) -> ShareFetchResponse {
        self.try_share_fetch(session, request, budget).await.unwrap_or_else(|code| ShareFetchResponse {
            error_code: self.metrics.count(code),
            error_message: Some(code.to_string()),
            ..Default::default()
        })
    }

    async fn try_share_fetch(
        &self,
        session: &mut Session<'_>,
        mut request: ShareFetchRequest,
        budget: &mut ResponseBudget,
    ) -> Result<ShareFetchResponse, ErrorCode> {
        let permissions = &session.permissions().cloned().ok_or(ErrorCode::GROUP_AUTHORIZATION_FAILED)?;
        let named = partitions_of(&request.topics);
        let epoch = request.share_session_epoch;
        let name = name_of(permissions, request.group_id.take(), request.member_id.take())?;
        // The session limits how many unknown or forbidden partitions it keeps, so those are found before it is
        // changed.
        let known = self.share_topics(named.iter().map(|(id, _)| *id)).await;
        let unusable = named.iter().copied().filter(|it| known.group_of(permissions, *it).is_err()).collect();
        let consumer = self.enter_session(name, session, &request, unusable)?;
        let topics = self.share_topics(consumer.partitions.iter().chain(&named).map(|(id, _)| *id)).await;
        // Each partition that the request names gets an entry in the response.
        let mut found = Found { partitions: BTreeMap::new(), budget };
        for partition in named {
            found.at(partition);
        }
        let acks = std::mem::take(&mut request.topics);
        for (partition, result) in self.acknowledge(&consumer, |it| topics.group_of(permissions, it), acks).await {
            let slot = found.at(partition);
            let (error_code, error_message) = self.metrics.outcome(result);
            slot.acknowledge_error_code = error_code;
            slot.acknowledge_error_message = error_message;
        }

        // A new consumer must see the settings that were made before it started.
        let settings =
            share_settings(&self.router, &consumer.name.0, Consistency::linearizable_if(epoch == OPEN)).await;
        let is_unavailable = settings.is_err();
        let rules = settings.unwrap_or_default().0.rules();
        let acquisition_lock_timeout_ms = rules.lock_ms;
        let only_waits = embedded::is_caller() && request.max_records == 0 && request.max_wait_ms > 0;
        if epoch == CLOSE {
            self.close_share_session(consumer.name.clone()).await;
        } else if is_unavailable {
            found.fail(&consumer.partitions, unavailable(RequestError::NoLeader));
        } else if only_waits || (!request.is_renew_ack && request.max_records > 0) {
            // Only this case acquires records. A request that renews locks, or asks for 0 records, only acknowledges.
            let poll = Poll {
                group_id: consumer.name.0.clone(),
                rules,
                partitions: Vec::new(),
                records_max: request.max_records.max(1) as usize,
                whole_batches: request.share_acquire_mode == 0,
                bytes_max: request.max_bytes.clamp(0, BYTES_MAX) as usize,
                // A placeholder: `availability` sets the current time for each read.
                now_ms: 0,
            };
            let wait = Duration::from_millis(request.max_wait_ms.max(0) as u64).min(WAIT_MAX);
            let search = Search { only_waits, ..Search::new(permissions, &consumer, &topics, &poll, &mut found) };
            self.search_records(search, Instant::now() + wait).await;
        }

        if embedded::is_caller() {
            for slot in found.partitions.values_mut() {
                for batch in &mut slot.records.0 {
                    *batch = only_acquired(batch.clone(), slot.acquired_records.clone()).await;
                }
            }
        }

        // A long poll must not deliver records that were written after its user lost access.
        let permissions = session.permissions().ok_or(ErrorCode::GROUP_AUTHORIZATION_FAILED)?;
        for (partition, slot) in &mut found.partitions {
            if let Err(code) = topics.group_of(permissions, *partition) {
                slot.error_code = code;
                slot.records = Records::default();
                slot.acquired_records = Vec::new();
            }
            self.metrics.count(slot.error_code);
        }
        let partitions = found.partitions.into_iter().map(|((topic_id, _), slot)| (topic_id, slot));
        let responses = by_topic(partitions).map(|(topic_id, partitions)| ShareFetchedTopic { topic_id, partitions });
        Ok(ShareFetchResponse { acquisition_lock_timeout_ms, responses: responses.collect(), ..Default::default() })
    }

    /// Opens or continues the request's share session, and applies its changes of the partitions.
    fn enter_session(
        &self,
        name: Name,
        session: &Session<'_>,
        request: &ShareFetchRequest,
        unusable: Vec<Partition>,
    ) -> Result<Consumer, ErrorCode> {
        let epoch = request.share_session_epoch;
        let mut partitions = request.topics.iter().flat_map(|it| &it.partitions);
        if epoch == OPEN {
            if partitions.any(|partition| !partition.acknowledgement_batches.is_empty()) {
                return Err(ErrorCode::INVALID_REQUEST);
            }
            self.sessions.open(&name, session.connection)?;
        }
        let forgotten = request.forgotten_topics_data.iter();
        let forgotten = forgotten.flat_map(|it| it.partitions.iter().map(|index| (it.topic_id, *index))).collect();
        let added = partitions_of(&request.topics);
        self.sessions.advance(name, Change { epoch, is_fetch: true, added, unusable, forgotten })
    }

    /// Tries each group until one has records, a partition fails, or `deadline` passes.
    async fn search_records(&self, mut search: Search<'_, '_>, deadline: Instant) {
        loop {
            // This future is created first, so that it sees the acknowledgements that come during the reads.
            let acknowledged = search.consumer.peers.acknowledged.notified();
            let mut pause = PAUSE_MAX;
            let mut idle = Vec::new();
            for (group, poll) in search.polls.clone() {
                match self.acquire_records(&mut search, group, poll.clone()).await {
                    Ok(AcquireOutcome::Records) => return,
                    Ok(AcquireOutcome::Nothing { fetch, retry }) => {
                        pause = pause.min(retry);
                        idle.push((group, Fetch { read_committed: poll.rules.read_committed, ..fetch }));
                    }
                    Err(code) => search.found.fail(&poll.partitions, code),
                }
            }

            for (_, poll) in search.polls.iter().filter(|(group, _)| !self.member_client.is_following(*group)) {
                search.found.fail(&poll.partitions, unavailable(RequestError::NoLeader));
            }
            if search.found.partitions.values().any(|slot| slot.error_code != ErrorCode::NONE) {
                sleep(ERROR_DELAY).await;
                return;
            }

            let wait = pause.min(deadline.saturating_duration_since(Instant::now()));
            if wait.is_zero() {
                return;
            }
            // Check again after an append, after an acknowledgement at this member, or after the pause.
            let appends = idle.into_iter().filter(|(_, fetch)| !fetch.partitions.is_empty());
            let appends = appends
                .map(|(group, it)| self.router.plan_fetch(group, Fetch { wait: wait.into(), ..it }).map(drop).boxed());
            select_all(appends.chain([sleep(wait).boxed(), acknowledged.boxed()])).await;
        }
    }

    /// Tries once to acquire records in `group`.
    async fn acquire_records(
        &self,
        search: &mut Search<'_, '_>,
        group: GroupId,
        poll: Poll,
    ) -> Result<AcquireOutcome, ErrorCode> {
        let consumer = search.consumer;
        // The consumers of one share group at this member are serialized. Otherwise all of them would acquire the same
        // records.
        let _turn = consumer.peers.turn_in(group).lock_owned().await;
        let mut availability = self.availability(group, &poll).await?;
        // The topic is missing if each delivery has ended with a crash. The next round then archives the records.
        if availability.awaits_dead_letter_topic {
            self.create_dead_letter_topic(&poll.group_id, &poll.rules).await;
        }
        let archives = !availability.exhausted.is_empty() && !search.has_archived.contains(&group);
        if archives || !availability.unstarted.is_empty() {
            if let Err(code) = self.start_partitions(search, group, &availability.unstarted).await {
                search.found.fail(&availability.unstarted, code);
            }
            if archives {
                search.has_archived.push(group);
                self.archive_exhausted(consumer, group, availability.exhausted).await;
            }
            availability = self.availability(group, &poll).await?;
        }
        if !availability.outdated_holds.is_empty() {
            let partitions = std::mem::take(&mut availability.outdated_holds);
            let hold =
                Hold { group_id: poll.group_id.clone(), partitions, holds_records: poll.rules.keeps_dead_letters() };
            // A failure must not keep records from the consumer. The next poll tries again.
            let _ = write_share(&self.router, group, Op::Hold(hold)).await;
        }

        // `idle` has the ends of the partitions in which a new record could be delivered immediately. `plan` reads the
        // records that are available now.
        let Availability { idle, next_expiry_ms, plan, .. } = availability;
        let mut retry = next_expiry_ms.map_or(PAUSE_MAX, |at| {
            Duration::from_millis(at.saturating_sub(self.member_client.clock.now().log_ms) + 1)
        });
        if !plan.partitions().is_empty() {
            if search.only_waits || self.lock_records(search, group, &poll, plan).await? {
                return Ok(AcquireOutcome::Records);
            }
            // The offsets had no records, another member was faster, or the leader's clock is behind this one.
            retry = ACQUIRE_PAUSE;
        }
        Ok(AcquireOutcome::Nothing { fetch: Fetch { partitions: idle, bytes_min: 1, ..Fetch::default() }, retry })
    }

    async fn availability(&self, group: GroupId, poll: &Poll) -> Result<Availability, ErrorCode> {
        let query =
            requests::share_availability(Poll { now_ms: self.member_client.clock.now().log_ms, ..poll.clone() });
        self.router.call_in(group, query.local(), LEADER_WAIT_MAX).await.map_err(unavailable)
    }

    /// Sets the start offsets of partitions that the share group has not consumed before.
    async fn start_partitions(
        &self,
        search: &Search<'_, '_>,
        group: GroupId,
        partitions: &[Partition],
    ) -> Result<(), ErrorCode> {
        if partitions.is_empty() {
            return Ok(());
        }
        let group_id = search.consumer.name.0.clone();
        let (settings, exists) =
            share_settings(&self.router, &group_id, Consistency::Linearizable).await.map_err(unavailable)?;
        // Offsets of a share group that does not exist could never be deleted. The consumer's next heartbeat creates
        // it.
        if !exists {
            return Ok(());
        }

        let mut starts = BTreeMap::new();
        let target = settings.first_record(self.member_client.clock.now().wall_time_ms());
        let query = |&(topic_id, partition): &Partition| {
            let topic = search.topics.name(topic_id);
            // A retry topic has records before the share group finds it, and all of them are meant for this group.
            let target = if retry_topic(topic, &group_id) == topic { OffsetTarget::Earliest } else { target };
            OffsetQuery { topic: topic.into(), partition, target }
        };
        let found =
            find_offsets(&self.router, group, partitions.iter().map(query).collect(), IsolationLevel::ReadUncommitted)
                .await;
        for (partition, found) in partitions.iter().zip(found) {
            let offset = found.map_err(|Rejection { code, .. }| code)?.offset;
            starts.insert(*partition, offset);
        }
        let reply =
            write_share(&self.router, group, Op::Start(Start { group_id, starts })).await.map_err(unavailable)?;
        // The queue returns POLICY_VIOLATION at its limit on offsets. Consumers treat that code as fatal, but retry
        // after this one.
        code_in(&reply).into_result().or(Err(ErrorCode::KAFKA_STORAGE_ERROR))
    }

    /// Reads the records and locks them. Returns whether it got any.
    async fn lock_records(
        &self,
        search: &mut Search<'_, '_>,
        group: GroupId,
        poll: &Poll,
        plan: OfferPlan,
    ) -> Result<bool, ErrorCode> {
        let mut offers = Vec::new();
        for (partition, offer) in plan.partitions().into_iter().zip(finish(plan).await) {
            match offer {
                Ok(offer) if offer.acquisition.ranges.is_empty() => {}
                Ok(offer) => offers.push(offer),
                Err(error) => search.found.at(partition).error_code = Rejection::from(error).code,
            }
        }
        if offers.is_empty() {
            return Ok(false);
        }

        // Once the records are locked they must be sent, so their memory is reserved first.
        if !search.found.budget.reserve(offers.iter().map(Offer::bytes).sum()) {
            sleep(ERROR_DELAY).await;
            return Ok(false);
        }
        let Consumer { name, holder, .. } = search.consumer;
        // The session records the partitions first, so that closing it releases the locks even if the acquisition's
        // outcome is unknown.
        self.sessions.will_lock(name, offers.iter().map(|offer| offer.acquisition.partition));
        let acquisitions = offers.iter().map(|offer| offer.acquisition.clone()).collect();
        let acquire = Acquire { group_id: name.0.clone(), holder: *holder, rules: poll.rules.clone(), acquisitions };
        let acquired = match write_share(&self.router, group, Op::Acquire(acquire)).await.map_err(unavailable)? {
            ShareReply::Acquired(acquired) => acquired,
            other => return Err(code_in(&other)),
        };

        let mut has_records = false;
        for (offer, acquired) in offers.iter().zip(acquired).filter(|(_, acquired)| !acquired.is_empty()) {
            let slot = search.found.at(offer.acquisition.partition);
            slot.records = Records(offer.records(&acquired));
            slot.acquired_records = acquired;
            has_records = true;
        }
        Ok(has_records)
    }
}

impl<'a, 'k> Search<'a, 'k> {
    fn new(
        permissions: &Permissions,
        consumer: &'a Consumer,
        topics: &'a Topics,
        poll: &Poll,
        found: &'a mut Found<'k>,
    ) -> Self {
        let mut polls = Vec::<(GroupId, Poll)>::new();
        for &partition in &consumer.partitions {
            match topics.group_of(permissions, partition) {
                Ok(group) => match polls.iter_mut().find(|(other, _)| *other == group) {
                    Some((_, poll)) => poll.partitions.push(partition),
                    None => polls.push((group, Poll { partitions: vec![partition], ..poll.clone() })),
                },
                Err(code) => found.at(partition).error_code = code,
            }
        }
        Self { consumer, topics, polls, has_archived: Vec::new(), only_waits: false, found }
    }
}

impl Found<'_> {
    fn fail(&mut self, partitions: &[Partition], code: ErrorCode) {
        for partition in partitions {
            self.at(*partition).error_code = code;
        }
    }

    /// Returns a partition's entry, and adds it if necessary.
    fn at(&mut self, partition: Partition) -> &mut ShareFetchedPartition {
        let blank = || ShareFetchedPartition { partition_index: partition.1, ..Default::default() };
        self.partitions.entry(partition).or_insert_with(blank)
    }
}

/// Removes the other records from a batch. Otherwise each job would cost the memory and the quota of its whole batch.
async fn only_acquired(bytes: Bytes, acquired: Vec<AcquiredRecords>) -> Bytes {
    let is_slow = Batch::is_slow_to_parse(&bytes);
    let filter = move || {
        let is_acquired = |offset: i64| acquired.iter().any(|it| (it.first_offset..=it.last_offset).contains(&offset));
        let Some(batch) = Batch::split(bytes.clone()).next() else { return bytes };
        let Ok(inflated) = batch.view().inflate() else { return bytes };
        inflated.filter(&mut |record| is_acquired(record.offset)).bytes().clone()
    };
    if is_slow { blocking(&DECODERS, filter).await } else { filter() }
}

fn unavailable(error: RequestError) -> ErrorCode {
    code_of(&error, Kind::Read)
}

/// Up to this size, a response needs no reservation in the budget of fetches. Only its first batch can exceed it.
const BYTES_MAX: i32 = 1 << 20;
/// The longest poll. It bounds how long a poll runs with the settings and topics that it has read.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The longest pause between two checks. A poll notices within it that another member has released records.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The pause after an acquisition that got nothing.
const ACQUIRE_PAUSE: Duration = Duration::from_millis(10);
/// The delay before a ShareFetch fails. Consumers retry a failed one immediately.
const ERROR_DELAY: Duration = Duration::from_millis(100);
