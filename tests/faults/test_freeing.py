"""The threads of the log and of the stores free no disk space. A preloaded library records which thread does."""

import pytest

from support.cloud import SlowFreeingCluster
from support.processes import output, stored_bytes

pytestmark = pytest.mark.gate

RECORDS, RECORD_BYTES = 160, 100_000
# A purge removes the log's old segments and replaces the state file.
FLAGS = "--storage-segment-size=1MiB", "--consensus-log-retention=1s", "--storage-purge-interval=1s"


def test_a_deleted_topic_and_a_purge_are_freed_by_one_thread(enter, tmp_path):
    member = enter(SlowFreeingCluster(0, FLAGS, size=1))
    member.start_all()
    [broker] = member.addresses("kafka")
    output(member.binary, "topic", "create", "deleted", "--partitions=1", f"--brokers={broker}")
    records = tmp_path / "records"
    records.write_text(RECORDS * (RECORD_BYTES * "r" + "\n"))
    output("kcat", "-P", "-b", broker, "-t", "deleted", "-l", records)
    member.until("the records are flushed", lambda: stored_bytes(member.data_dir(0) / "mq") >= RECORDS * RECORD_BYTES)
    output(member.binary, "topic", "delete", "deleted", f"--brokers={broker}")

    def freed_bytes(part):
        return sum(call.bytes for call in member.freed() if part in call.path and call.is_removed)

    member.until("the records are freed", lambda: freed_bytes("/mq/") >= RECORDS * RECORD_BYTES)
    member.until("the log is freed", lambda: freed_bytes("/wal/") >= RECORDS * RECORD_BYTES / 2)
    member.until("an old state file is freed", lambda: freed_bytes("/groups/0/state "))
    # The exception is the state file that is in use, whose unused end a commit may cut off.
    elsewhere = [call for call in member.freed() if call.thread != "free-space"]
    assert [call for call in elsewhere if call.is_removed or "/groups/" not in call.path] == []
