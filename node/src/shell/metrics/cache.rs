//! Metrics of the Redis door and of the memory class.

use prometheus_client::metrics::counter::ConstCounter;

use super::page::Page;
use crate::doors::redis::Figures;

pub(super) fn export(page: &mut Page, Figures { counters, clients, memory, .. }: &Figures) {
    page.gauge("triune_redis_clients", "Open Redis connections", *clients);
    page.counter("triune_redis_connections", "Redis connections accepted", counters.connections);
    page.counter("triune_redis_commands", "Redis commands answered", counters.commands);
    page.counter("triune_redis_forwarded", "Batches of commands forwarded to the owner", counters.forwarded);
    page.counter("triune_redis_near_hits", "Reads answered from a near copy", counters.near_hits);
    page.counter("triune_redis_invalidations", "Messages for tracking clients", counters.invalidations);
    page.counter("triune_redis_unavailable", "Commands refused because no owner served in time", counters.unavailable);
    page.counter("triune_redis_denied", "Failed logins and commands that their user may not run", counters.denied);
    let closed = [
        ("unknown_outcome", counters.unknown_outcomes),
        ("protocol_error", counters.protocol_errors),
        ("buffer_full", counters.overflows),
        ("maxmemory", counters.evicted_clients),
    ];
    let closed = closed.map(|(reason, count)| ([("reason", reason)], ConstCounter::new(count)));
    page.family("triune_redis_closed", "Redis connections closed by the server", closed);

    page.counter(
        "triune_cache_memory_losses",
        "Times that this member became an owner without the keys of the memory databases",
        counters.memory_losses,
    );
    page.gauge("triune_cache_is_owner", "Whether this member holds the memory databases", u64::from(memory.is_some()));
    let Some(stats) = memory else { return };
    page.gauge("triune_cache_used_bytes", "Bytes used by the memory databases", stats.used_bytes);
    page.gauge(
        "triune_cache_keys",
        "Keys in the memory databases",
        stats.databases.iter().map(|db| db.keys).sum::<u64>(),
    );
    page.counter("triune_cache_hits", "Reads in this term that found their key", stats.hits);
    page.counter("triune_cache_misses", "Reads in this term that did not find their key", stats.misses);
    page.counter("triune_cache_expired", "Keys expired in this term", stats.expired);
    page.counter("triune_cache_evicted", "Keys evicted in this term", stats.evicted);
}
