//! The table of the limits that all clients of the queue share. The member makes a setting, metrics and a warning of
//! each row.
//!
//! A row has a constant, the key in the configuration file, the flag, the default and the help text. A limit with a
//! number in brackets decides the results of entries, so the leader logs its value under that number. The queue has the
//! numbers 40 to 59. A limit with empty brackets is local to each member.

triune_member::limits! {
    CONNECTIONS [] "kafka.connections_max" "kafka-connections-max" 10_000, "Maximum number of client connections";
    LARGE_REQUEST_BYTES [] "kafka.large_requests_bytes_max" "kafka-large-requests-bytes-max" 256 MiB,
        "Memory for all requests above 2 MiB";
    FETCH_REQUEST_BYTES [] "kafka.fetch_requests_bytes_max" "kafka-fetch-requests-bytes-max" 128 MiB,
        "Memory for all waiting fetches of thousands of partitions";
    FETCH_RESPONSE_BYTES [] "kafka.fetch_responses_bytes_max" "kafka-fetch-responses-bytes-max" 256 MiB,
        "Memory for all unsent fetch responses above 1 MiB";
    SHARE_SESSION_BYTES [] "kafka.share_sessions_bytes_max" "kafka-share-sessions-bytes-max" 100 MiB,
        "Memory for the sessions of all share consumers";
    QUOTA_CLIENTS [] "kafka.quota_clients_max" "kafka-quota-clients-max" 10_000,
        "Maximum number of clients whose rates are measured separately";
    PRODUCER_STATES [40] "mq.producer_states_max" "mq-producer-states-max" 1_000_000,
        "Maximum number of pairs of an idempotent producer and a partition";
    TRANSACTIONAL_IDS [41] "mq.transactional_ids_max" "mq-transactional-ids-max" 1_000_000,
        "Maximum number of transactional ids";
    TRANSACTION_PARTITIONS [42] "mq.transaction_partitions_max" "mq-transaction-partitions-max" 250_000,
        "Maximum number of partitions in all open Kafka transactions";
    PARTITIONS [43] "mq.partitions_max" "mq-partitions-max" 100_000, "Maximum number of partitions of all topics";
    DELAY_PARTITIONS [44] "mq.delay_partitions_max" "mq-delay-partitions-max" 1_000,
        "Maximum number of partitions of all delay topics";
    TOPIC_COPIES [45] "mq.topic_copies_max" "mq-topic-copies-max" 500_000, "Maximum number of topics times --groups";
    CLIENT_QUOTAS [46] "mq.client_quotas_max" "mq-client-quotas-max" 10_000, "Maximum number of client quotas";
    MEMBER_BYTES [47] "mq.members_bytes_max" "mq-members-bytes-max" 256 MiB,
        "Memory for the members of all consumer groups, and of all share groups";
    OFFSET_BYTES [48] "mq.offsets_bytes_max" "mq-offsets-bytes-max" 128 MiB,
        "Memory for the offsets of all consumer groups, and of all share groups";
}
