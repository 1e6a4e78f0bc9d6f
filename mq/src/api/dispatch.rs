//! Passes each request to the handler of its family.
//!
//! What depends on the connection stays here: its permissions, its quota, and the workarounds for its client library.

use bytes::Bytes;
use tokio::time::Instant;

use super::configs::Omitted;
use super::errors::without_storage_error;
use super::frames::Closed;
use super::offsets_topic::ViewFetch;
use super::permissions::Permissions;
use super::response_budget::ResponseBudget;
use super::session::Session;
use super::topic_ids::{name_topics, unnamed};
use super::{KafkaApi, recording, request_stamp};
use crate::wire::{
    ApiKey, ErrorCode, FetchRequest, FetchResponse, Request, RequestHeader, ShareFetchRequest, ShareFetchResponse,
    Writer,
};

/// The responses that are not written yet.
pub(super) struct Output {
    pub(super) writer: Writer,
    pub(super) budget: ResponseBudget,
}

/// Runs one request, other than a Produce or a login, and writes its response.
pub(super) async fn dispatch(
    kafka: &KafkaApi,
    session: &mut Session<'_>,
    header: &RequestHeader,
    request: Request,
    Output { writer: out, budget }: &mut Output,
) -> Result<(), Closed> {
    let KafkaApi { produce, list_offsets, metadata, consumer_groups, transactions, share, share_admin, .. } = kafka;
    let KafkaApi { topics, partitions, configs, describe, quotas, acls, users, .. } = kafka;
    let began = Instant::now();
    let version = header.version;
    let permissions = &authorize(session, header.key)?;
    match request {
        Request::Produce(_) | Request::ApiVersions(_) | Request::SaslHandshake(_) | Request::SaslAuthenticate(_) => {
            unreachable!("the connection serves these itself")
        }

        Request::Fetch(request) => out.response(header, &fetch(kafka, session, header, request, budget).await?),
        Request::OffsetForLeaderEpoch(request) => {
            out.response(header, &list_offsets.epoch_ends(permissions, request).await)
        }
        Request::ListOffsets(request) => out.response(header, &list_offsets.list_offsets(permissions, request).await),

        Request::Metadata(request) => {
            out.response(header, &metadata.metadata(permissions, request, version, session).await?)
        }
        Request::FindCoordinator(request) => {
            out.response(header, &metadata.find_coordinator(permissions, request, session).await)
        }
        Request::DescribeCluster(request) => {
            out.response(header, &metadata.describe_cluster(permissions, request, session).await?)
        }
        Request::DescribeTopicPartitions(request) => {
            out.response(header, &metadata.describe_partitions(permissions, request).await?)
        }

        Request::JoinGroup(request) => {
            out.response(header, &consumer_groups.join_group(permissions, request, header, session.address).await)
        }
        Request::ConsumerGroupHeartbeat(request) => out
            .response(header, &consumer_groups.consumer_heartbeat(permissions, request, header, session.address).await),
        Request::ConsumerGroupDescribe(request) => {
            out.response(header, &consumer_groups.describe_consumers(permissions, request).await)
        }
        Request::SyncGroup(request) => out.response(header, &consumer_groups.sync_group(permissions, request).await),
        Request::Heartbeat(request) => out.response(header, &consumer_groups.heartbeat(permissions, request).await),
        Request::LeaveGroup(request) => {
            out.response(header, &consumer_groups.leave_group(permissions, request, version).await)
        }
        Request::OffsetCommit(request) => {
            out.response(header, &consumer_groups.offset_commit(permissions, request, &mut session.offset_resets).await)
        }
        Request::OffsetFetch(request) => {
            let mut response = consumer_groups.offset_fetch(permissions, request, version).await;
            // After NOT_COORDINATOR, librdkafka never starts to read these partitions. After this code it asks again,
            // and follows the coordinator when a heartbeat fails or the connection closes.
            for code in response.groups.iter_mut().map(|it| &mut it.error_code).chain([&mut response.error_code]) {
                if session.is_librdkafka && *code == ErrorCode::NOT_COORDINATOR {
                    *code = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
                }
            }
            out.response(header, &response)
        }
        Request::OffsetDelete(request) => {
            out.response(header, &consumer_groups.offset_delete(permissions, request).await)
        }
        Request::ListGroups(request) => out.response(header, &consumer_groups.list_groups(permissions, request).await),
        Request::DescribeGroups(request) => {
            out.response(header, &consumer_groups.describe_groups(permissions, request, version).await)
        }
        Request::DeleteGroups(request) => {
            out.response(header, &consumer_groups.delete_groups(permissions, request).await)
        }

        Request::AddPartitionsToTxn(request) => {
            let response = transactions.add_partitions_to_txn(permissions, request, version).await;
            let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
            let has_failed = results.any(|result| result.error_code != ErrorCode::NONE);
            session.failed_to_add = has_failed.then(|| kafka.shared.progress.now());
            out.response(header, &response)
        }
        Request::AddOffsetsToTxn(request) => {
            out.response(header, &transactions.add_offsets_to_txn(permissions, request, version).await)
        }
        Request::TxnOffsetCommit(request) => {
            // For librdkafka, Metadata lists a removed broker under the address of a live one
            // (`BrokerDirectory::removed_brokers`). The client may have come here for its removed coordinator. So its
            // first TxnOffsetCommit fails, which makes it look for the real one.
            let is_first = !session.has_sent_offsets;
            session.has_sent_offsets = true;
            let redirects =
                is_first && session.is_librdkafka && !kafka.shared.brokers.recently_removed().await.is_empty();
            out.response(header, &transactions.txn_offset_commit(permissions, request, version, redirects).await)
        }
        Request::EndTxn(request) => {
            // After a failed AddPartitionsToTxn, an abort may find no open transaction. With `may_cancel`, it succeeds
            // anyway. librdkafka always gets that, because it treats a failed abort as fatal. Other clients get it only
            // after such a failure on this connection.
            let failure = session.failed_to_add.take().filter(|_| !request.committed && !session.is_librdkafka);
            let may_cancel = failure.is_some() || session.is_librdkafka;
            if let Some(moment) = failure {
                // The producer may have committed through another connection since that failure. With the stamp from
                // then, this request is rejected as stale in that case. The producer retries it, and it is then a plain
                // abort.
                request_stamp::update(|connection| connection.rewind(moment));
            }
            out.response(header, &transactions.end_txn(permissions, request, version, may_cancel).await)
        }
        Request::DescribeTransactions(request) => {
            out.response(header, &transactions.describe_transactions(permissions, request).await)
        }
        Request::ListTransactions(request) => {
            out.response(header, &transactions.list_transactions(permissions, request).await)
        }
        Request::DescribeProducers(request) => {
            out.response(header, &transactions.describe_producers(permissions, request).await)
        }
        Request::InitProducerId(request) if request.transactional_id.is_some() => {
            out.response(header, &transactions.init_transactions(permissions, request, version).await)
        }
        Request::InitProducerId(_) => out.response(header, &produce.init_producer_id(permissions).await),

        // The futures of these two are large, and are boxed. Otherwise the task of every connection would grow to their
        // size.
        Request::ShareFetch(request) => {
            out.response(header, &Box::pin(share_fetch(kafka, session, header, request, budget)).await)
        }
        Request::ShareAcknowledge(request) => {
            out.response(header, &Box::pin(share.share_acknowledge(permissions, request)).await)
        }
        Request::ShareGroupHeartbeat(request) => {
            out.response(header, &share_admin.share_heartbeat(permissions, request, header, session.address).await)
        }
        Request::ShareGroupDescribe(request) => {
            out.response(header, &share_admin.describe_shares(permissions, request).await)
        }
        Request::DescribeShareGroupOffsets(request) => {
            out.response(header, &share_admin.describe_share_offsets(permissions, request).await)
        }
        Request::AlterShareGroupOffsets(request) => {
            out.response(header, &share_admin.alter_share_offsets(permissions, request).await)
        }
        Request::DeleteShareGroupOffsets(request) => {
            out.response(header, &share_admin.delete_share_offsets(permissions, request).await)
        }

        Request::CreateTopics(request) => out.response(header, &topics.create_topics(permissions, request).await),
        Request::DeleteTopics(request) => out.response(header, &topics.delete_topics(permissions, request).await),

        Request::CreatePartitions(request) => {
            out.response(header, &partitions.create_partitions(permissions, request).await)
        }
        Request::DeleteRecords(request) => out.response(header, &partitions.delete_records(permissions, request).await),
        Request::ElectLeaders(request) => out.response(header, &partitions.elect_leaders(permissions, request).await),
        Request::AlterPartitionReassignments(request) => {
            out.response(header, &partitions.reassign_partitions(permissions, request).await)
        }
        Request::ListPartitionReassignments(_) => out.response(header, &partitions.list_reassignments(permissions)),

        Request::AlterConfigs(request) => out.response(header, &configs.replace_configs(permissions, request).await),
        Request::IncrementalAlterConfigs(request) => {
            out.response(header, &configs.alter_configs(permissions, request, Omitted::Kept).await)
        }
        Request::DescribeConfigs(request) => {
            out.response(header, &configs.describe_configs(permissions, request).await)
        }
        Request::ListConfigResources(request) => {
            out.response(header, &configs.list_config_resources(permissions, request, version).await?)
        }

        Request::DescribeLogDirs(request) => {
            out.response(header, &describe.describe_log_dirs(permissions, request).await?)
        }
        Request::DescribeQuorum(request) => out.response(header, &describe.describe_quorum(permissions, request).await),

        Request::DescribeClientQuotas(request) => {
            out.response(header, &quotas.describe_quotas(permissions, request).await)
        }
        Request::AlterClientQuotas(request) => out.response(header, &quotas.alter_quotas(permissions, request).await),

        Request::DescribeAcls(filter) => out.response(header, &acls.describe_acls(permissions, filter).await),
        Request::CreateAcls(request) => {
            out.response(header, &acls.create_acls(permissions, &session.principal, request).await)
        }
        Request::DeleteAcls(request) => {
            out.response(header, &acls.delete_acls(permissions, &session.principal, request).await)
        }

        Request::DescribeUserScramCredentials(request) => {
            out.response(header, &users.describe_credentials(permissions, request).await)
        }
        Request::AlterUserScramCredentials(request) => {
            out.response(header, &users.alter_credentials(permissions, &session.principal, request).await)
        }
    }
    kafka.shared.metrics.served(header.key, 1, began);
    Ok(())
}

/// Serves a Fetch within its quota. The permissions are checked again after the long poll, in case they were revoked.
async fn fetch(
    kafka: &KafkaApi,
    session: &mut Session<'_>,
    header: &RequestHeader,
    mut request: FetchRequest,
    budget: &mut ResponseBudget,
) -> Result<FetchResponse, Closed> {
    let bucket = kafka.quotas.throttle.bucket(&session.principal.name, header);
    if let Some(bucket) = &bucket {
        // A larger response would be followed by a long pause.
        request.max_bytes = request.max_bytes.min(bucket.bytes_per_second.try_into().unwrap_or(i32::MAX));
    }

    let by_id = unnamed(request.topics.iter_mut().map(|it| (it.topic_id, &mut it.topic)));
    let ids = name_topics(&kafka.shared.router, by_id).await;
    let view = ViewFetch::take(&mut request, crate::OFFSETS_TOPIC);
    let audit_view = ViewFetch::take(&mut request, crate::AUDIT_TOPIC);
    let response = kafka.fetch.fetch(&authorize(session, header.key)?, request, budget).await;
    let permissions = authorize(session, header.key)?;
    let mut response = kafka.fetch.without_revoked(&permissions, response);
    if let Some(view) = view.filter(|_| response.error_code == ErrorCode::NONE) {
        Box::pin(kafka.offsets_topic.fetch_commits(&permissions, view, &mut response)).await;
    }
    if let Some(view) = audit_view.filter(|_| response.error_code == ErrorCode::NONE) {
        Box::pin(kafka.audit_topic.fetch_audit(&permissions, view, &mut response)).await;
    }
    for topic in &response.responses {
        let bytes = topic.partitions.iter().flat_map(|partition| &partition.records.0).map(Bytes::len).sum();
        if bytes > 0 {
            recording::record_topic(&kafka.recorder, &topic.topic, bytes);
        }
    }
    ids.restore_fetched(&mut response);

    if header.version < 6 {
        for partition in response.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
            partition.error_code = without_storage_error(partition.error_code);
        }
    }
    if let Some(bucket) = bucket {
        let records = response.responses.iter().flat_map(|topic| &topic.partitions).flat_map(|it| &it.records.0);
        response.throttle_time_ms = kafka.quotas.charge(bucket, records.map(Bytes::len).sum());
    }
    Ok(response)
}

async fn share_fetch(
    kafka: &KafkaApi,
    session: &mut Session<'_>,
    header: &RequestHeader,
    request: ShareFetchRequest,
    budget: &mut ResponseBudget,
) -> ShareFetchResponse {
    let mut response = kafka.share.share_fetch(session, request, budget).await;
    if let Some(bucket) = kafka.quotas.throttle.bucket(&session.principal.name, header) {
        let records = response.responses.iter().flat_map(|topic| &topic.partitions).flat_map(|it| &it.records.0);
        response.throttle_time_ms = kafka.quotas.charge(bucket, records.map(Bytes::len).sum());
    }
    response
}

/// Returns the session's permissions, or closes the connection if they do not cover `api`.
pub(super) fn authorize(session: &mut Session<'_>, api: ApiKey) -> Result<Permissions, Closed> {
    session.permissions().filter(|permissions| permissions.may_call(api)).cloned().ok_or(Closed::Unauthorized(api))
}
