//! The limits that all clients of the queue share. Its replicated limits have the numbers 40 to 59.

triune_member::limits! {
    CONNECTIONS [] "kafka.connections_max" flag "kafka-connections-max" 10_000, "Maximum number of client connections";
    LARGE_REQUEST_BYTES [] "kafka.large_requests_bytes_max" 256 MiB,
        "Memory for all requests above 2 MiB";
    FETCH_REQUEST_BYTES [] "kafka.fetch_requests_bytes_max" 128 MiB,
        "Memory for all waiting fetches of thousands of partitions";
    SHARE_SESSION_BYTES [] "kafka.share_sessions_bytes_max" 100 MiB,
        "Memory for the sessions of all share consumers";
    QUOTA_CLIENTS [] "kafka.quota_clients_max" 10_000,
        "Maximum number of clients whose rates are measured separately";
    PRODUCER_STATES [40] "mq.producer_states_max" 1_000_000,
        "Number of pairs of an idempotent producer and a partition above which the oldest is evicted";
    TRANSACTIONAL_IDS [41] "mq.transactional_ids_max" 1_000_000,
        "Maximum number of transactional ids";
    TRANSACTION_PARTITIONS [42] "mq.transaction_partitions_max" 250_000,
        "Maximum number of partitions in all open Kafka transactions";
    PARTITIONS [43] "mq.partitions_max" flag "mq-partitions-max" 100_000,
        "Maximum number of partitions across all topics";
    DELAY_PARTITIONS [44] "mq.delay_partitions_max" 1_000,
        "Maximum number of partitions of all delay topics";
    TOPIC_COPIES [45] "mq.topic_copies_max" 500_000, "Maximum number of topics times groups";
    CLIENT_QUOTAS [46] "mq.client_quotas_max" 10_000, "Maximum number of client quotas";
    MEMBER_BYTES [47] "mq.members_bytes_max" 256 MiB,
        "Memory for the members of all consumer groups, and of all share groups";
    OFFSET_BYTES [48] "mq.offsets_bytes_max" 128 MiB,
        "Memory for the offsets of all consumer groups, and of all share groups";
}
