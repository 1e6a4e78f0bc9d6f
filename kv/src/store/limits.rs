//! The limits that all clients of the key-value store share. The number in brackets identifies a replicated limit in
//! the log; this crate has 10 to 19. A limit without a number applies to one member.

triune_member::limits! {
    CONNECTIONS [] "etcd.connections_max" "etcd-connections-max" 10_000, "Maximum number of client connections";
    CALLS [] "etcd.calls_max" "etcd-calls-max" 11_000, "Maximum number of open calls, without watches and locks";
    WATCH_STREAMS [] "etcd.watch_streams_max" "etcd-watch-streams-max" 100_000,
        "Maximum number of watch streams and of calls that wait for a lock or an election";
    BUFFER_BYTES [] "etcd.buffer_bytes_max" "etcd-buffer-bytes-max" 512 MiB,
        "Maximum size of unfinished requests and unread responses";
    WORK [15] "etcd.work_max" "etcd-work-max" 500_000,
        "Most work that the reads of one writing transaction may take, in units of about a microsecond";
}
