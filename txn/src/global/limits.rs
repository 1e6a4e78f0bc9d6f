//! The limits that all transactions across stores share. The number in brackets identifies a replicated limit in the
//! log. This crate has the numbers 60 to 69.

triune_member::limits! {
    CURSOR_BYTES [60] "txn.cursors_bytes_max" 256 MiB,
        "Memory for the cursors and idempotency keys of TXN.ADVANCE and TXN.ONCE";
}
