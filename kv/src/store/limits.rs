//! The limits that all clients of the key-value store share. The number in brackets identifies a replicated limit in
//! the log; this crate has 10 to 19. A limit without a number applies to one member.

triune_member::limits! {
    CONNECTIONS [] "etcd.connections_max" flag "etcd-connections-max" 10_000, "Maximum number of client connections";
    CALLS [] "etcd.calls_max" 11_000, "Maximum number of open calls, without watches and locks";
    WATCH_STREAMS [] "etcd.watch_streams_max" 100_000,
        "Maximum number of watch streams and of calls that wait for a lock or an election";
    BUFFER_BYTES [] "etcd.buffer_bytes_max" 512 MiB,
        "Maximum size of unfinished requests and unread responses";
    WORK [15] "etcd.work_max" flag "etcd-work-max" 500_000,
        "Maximum estimated cost of the reads in a read-write transaction, roughly in microseconds of CPU time";
}
