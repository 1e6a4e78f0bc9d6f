//! DescribeClientQuotas and AlterClientQuotas. `throttle.rs` enforces the quotas.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Shared;
use super::errors::{Rejection, passed};
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::routing::Router;
use super::throttle::{NAME_BYTES_MAX, QuotaBucket, REFRESH_INTERVAL, Throttle};
use crate::store::{limits, requests};
use crate::wire::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlteredQuota, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, ErrorCode, QuotaAlteration, QuotaEntity, QuotaEntry, QuotaFilter, QuotaOp,
    QuotaValue,
};
use crate::{Entity, QuotaChange, QuotaKey};

/// Describes and changes client quotas, and keeps this member's throttle up to date with them.
#[derive(Debug)]
pub(super) struct QuotasHandler {
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
    pub(super) throttle: Throttle,
}

impl QuotasHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
            throttle: Throttle::new(shared.member_client.gauges().max(limits::QUOTA_CLIENTS)),
        }
    }

    /// Watches the quotas of the local replica. It never returns.
    pub(super) async fn watch_quotas(&self) {
        loop {
            // Without clients, no quota is needed. A new connection reads the quotas itself.
            if self.metrics.connections.get() > 0 {
                self.refresh_quotas().await;
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    pub(super) async fn refresh_quotas(&self) {
        if let Ok(quotas) = self.router.read_local(requests::quotas()).await {
            self.throttle.set_quotas(quotas);
        }
    }

    /// Counts bytes against a quota, and returns the response's `throttle_time_ms`.
    pub(super) fn charge(&self, bucket: QuotaBucket, bytes: usize) -> i32 {
        let pause_ms = self.throttle.charge(bucket, bytes);
        if pause_ms > 0 {
            self.metrics.throttled_requests.inc();
        }
        pause_ms
    }

    pub(super) async fn describe_quotas(
        &self,
        permissions: &Permissions,
        request: DescribeClientQuotasRequest,
    ) -> DescribeClientQuotasResponse {
        let found = self.find_quotas(permissions, &request).await;
        let (error_code, error_message) = self.metrics.outcome(found.as_ref().map_err(Rejection::clone));
        DescribeClientQuotasResponse { throttle_time_ms: 0, error_code, error_message, entries: found.ok() }
    }

    pub(super) async fn alter_quotas(
        &self,
        permissions: &Permissions,
        request: AlterClientQuotasRequest,
    ) -> AlterClientQuotasResponse {
        let (checks, changes) = passed(request.entries.iter().map(|entry| changes(permissions, entry)).collect());
        let all: Vec<_> = changes.into_iter().flatten().collect();
        let stored = if request.validate_only || all.is_empty() { Ok(()) } else { self.store_quotas(all).await };
        let entries = request.entries.into_iter().zip(checks).map(|(entry, check)| {
            let (error_code, error_message) = self.metrics.outcome(check.and(stored.clone()));
            AlteredQuota { error_code, error_message, entity: entry.entity }
        });
        AlterClientQuotasResponse { throttle_time_ms: 0, entries: entries.collect() }
    }

    async fn store_quotas(&self, changes: Vec<QuotaChange>) -> Result<(), Rejection> {
        if changes.len() > CHANGES_MAX {
            return Err(Rejection::new(
                ErrorCode::POLICY_VIOLATION,
                format!("one request changes at most {CHANGES_MAX} quotas"),
            ));
        }
        let quotas = self.router.write(requests::alter_quotas(changes)).await?.ok_or_else(too_many)?;
        self.throttle.set_quotas(quotas);
        Ok(())
    }

    async fn find_quotas(
        &self,
        permissions: &Permissions,
        request: &DescribeClientQuotasRequest,
    ) -> Result<Vec<QuotaEntry>, Rejection> {
        permissions.cluster(AclOperation::DescribeConfigs)?;
        let filters = &request.components;
        if filters.len() > 2 || filters.iter().any(|filter| !(EXACT..=ANY).contains(&filter.match_type)) {
            return Err(invalid("a filter has at most two components, each with a known match type"));
        }
        let quotas = self.router.read(requests::quotas()).await?;
        let mut by_entity = BTreeMap::<_, Vec<_>>::new();
        for (QuotaKey { entity, consumes }, rate) in quotas.iter() {
            let key = if *consumes { CONSUMER_RATE } else { PRODUCER_RATE }.into();
            by_entity.entry(entity).or_default().push(QuotaValue { key, value_bits: (*rate as f64).to_bits() });
        }
        let entries = by_entity.into_iter().map(|(entity, values)| QuotaEntry { entity: to_wire(entity), values });
        let is_wanted = |QuotaEntry { entity, .. }: &QuotaEntry| {
            filters.iter().all(|filter| entity.iter().any(|part| matches(filter, part)))
                && (!request.strict || entity.len() == filters.len())
        };
        Ok(entries.filter(is_wanted).collect())
    }
}

/// Checks the changes for one entity, and returns them as the queue logs them.
fn changes(permissions: &Permissions, entry: &QuotaAlteration) -> Result<Vec<QuotaChange>, Rejection> {
    permissions.cluster(AclOperation::AlterConfigs)?;
    let entity = from_wire(&entry.entity).ok_or_else(|| {
        invalid("a quota applies to a user, a client-id or both, and their names have 1 to 255 bytes")
    })?;
    let change = |op: &QuotaOp| {
        let rate = f64::from_bits(op.value_bits);
        if ![PRODUCER_RATE, CONSUMER_RATE].contains(&&*op.key) {
            Err(invalid("the supported quotas are producer_byte_rate and consumer_byte_rate"))
        } else if op.remove || (rate >= 1.0 && rate.fract() == 0.0) {
            let key = QuotaKey { entity: entity.clone(), consumes: op.key == CONSUMER_RATE };
            // A rate of 0 removes the quota.
            Ok(QuotaChange { key, bytes_per_second: if op.remove { 0 } else { rate as u64 } })
        } else {
            Err(invalid("a quota must be a positive integer"))
        }
    };
    entry.ops.iter().map(change).collect()
}

/// Returns `None` if the entity is invalid. A part without a name represents the default, and gets the empty name.
fn from_wire(parts: &[QuotaEntity]) -> Option<Entity> {
    let mut entity = Entity::default();
    for QuotaEntity { entity_type, entity_name } in parts {
        let slot = match &**entity_type {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client_id,
            _ => return None,
        };
        let is_valid =
            slot.is_none() && entity_name.as_ref().is_none_or(|name| (1..=NAME_BYTES_MAX).contains(&name.len()));
        if !is_valid {
            return None;
        }
        *slot = Some(entity_name.clone().unwrap_or_default());
    }
    (!parts.is_empty()).then_some(entity)
}

fn to_wire(entity: &Entity) -> Vec<QuotaEntity> {
    let parts = [(USER, &entity.user), (CLIENT_ID, &entity.client_id)].into_iter().filter(|(_, name)| name.is_some());
    parts
        .map(|(kind, name)| QuotaEntity {
            entity_type: kind.into(),
            entity_name: name.clone().filter(|name| !name.is_empty()),
        })
        .collect()
}

/// Whether `filter` accepts this part of an entity. A filter for the default has no name, like the default itself.
fn matches(filter: &QuotaFilter, part: &QuotaEntity) -> bool {
    filter.entity_type == part.entity_type && (filter.match_type == ANY || filter.name == part.entity_name)
}

fn invalid(message: &str) -> Rejection {
    Rejection::new(ErrorCode::INVALID_REQUEST, message)
}

fn too_many() -> Rejection {
    Rejection::new(
        ErrorCode::POLICY_VIOLATION,
        "there are too many quotas; remove some or raise the limit mq.client_quotas_max",
    )
}

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const PRODUCER_RATE: &str = "producer_byte_rate";
const CONSUMER_RATE: &str = "consumer_byte_rate";
// The first and the last match type of a filter.
const EXACT: i8 = 0;
const ANY: i8 = 2;
/// The maximum number of quotas in one request, which bounds the size of its log entry.
const CHANGES_MAX: usize = 10_000;
