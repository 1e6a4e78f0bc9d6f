"""Imports RDB files of servers that cannot be installed: newer and very old ones.

The files are built as `rdb.c` of Redis and Valkey writes them. `test_redis_import.py` has real servers.
"""

import struct

import pytest

from defaults.helpers import redis_of, triune

pytestmark = pytest.mark.gate

# A checksum of 0 means that the writer has not computed one.
END = b"\xff" + bytes(8)


def string(text):
    return bytes([len(text)]) + text


def strings(*texts):
    return b"".join(map(string, texts))


def listpack(*texts):
    body = b"".join(bytes([0x80 | len(text), *text, len(text) + 1]) for text in texts)
    return string(struct.pack("<IH", len(body) + 7, len(texts)) + body + b"\xff")


def key(kind, name, value):
    return bytes([kind]) + string(name) + value


def load(member, header, *records, flags=()):
    path = member.directory / "dump.rdb"
    path.write_bytes(header + b"\xfe\0" + b"".join(records) + END)
    address = member.addresses("redis")[0]
    return triune(member, "import", "redis", path, "--replace", f"--redis-addr={address}", *flags)


PLAIN = [key(0, b"a", string(b"1")), key(2, b"b", b"\x01" + string(b"x")), key(16, b"c", listpack(b"f", b"v"))]


def test_a_newer_format_alone_stops_nothing(member):
    redis = redis_of(member)
    for header in b"REDIS0015", b"REDIS0017", b"REDIS0042", b"VALKEY081", b"VALKEY099":
        result = load(member, header, *PLAIN)
        assert result.returncode == 0, result
        assert (redis.get("a"), redis.smembers("b"), redis.hgetall("c")) == (b"1", {b"x"}, {b"f": b"v"})


def test_hash_templates(member):
    names, values = (b"age", b"name"), (b"7", b"ada")
    result = load(
        member,
        b"REDIS0015",
        b"\xf2\x05\x02" + strings(*names),
        key(29, b"names and listpack", b"\0" + listpack(*names) + listpack(b"0", *values)),
        key(30, b"id in listpack", listpack(b"5", *values)),
        key(31, b"names and strings", b"\x01\x02" + strings(*names, *values)),
        key(32, b"id and strings", b"\x05" + strings(*values)),
    )
    assert result.returncode == 0, result
    redis = redis_of(member)
    assert [redis.hgetall(name) for name in redis.keys()] == [dict(zip(names, values))] * 4


def test_a_type_that_triune_lacks_is_skipped_by_name(member):
    for header, foreign in [
        (b"REDIS0017", key(33, b"foreign", b"\x09" + string(b"bitmap"))),
        (b"REDIS0017", key(34, b"foreign", bytes(8) + listpack(b"a", b"0"))),
        (b"REDIS0017", key(35, b"foreign", bytes(8) + b"\x01\x00" + string(b"a"))),
        (b"VALKEY081", key(23, b"foreign", b"\x01" + string(b"path") + b"\x01" + strings(b"f", b"v"))),
    ]:
        result = load(member, header, foreign, *PLAIN)
        assert result.returncode == 1
        assert 'skipped "foreign"' in result.stdout + result.stderr
        assert redis_of(member).dbsize() == 3


def test_what_cannot_be_read_changes_nothing_and_names_the_cause(member):
    redis = redis_of(member)
    redis.set("earlier", 1)
    outdated = "load the file with a current Redis, run SAVE"
    for header, record, message in [
        (b"REDIS0018", key(99, b"new", b""), "type or opcode 99 is unknown"),
        (b"REDIS0015", key(32, b"hash", b"\x05"), "does not match its template"),
        (b"REDIS0007", key(3, b"zset", b"\x01" + strings(b"a", b"1")), outdated),
        (b"REDIS0006", key(9, b"hash", string(b"\0\xff")), outdated),
        (b"REDIS0006", key(10, b"list", string(bytes(11))), outdated),
        (b"REDIS0004", b"", outdated),
        (b"\x1f\x8b\x08", b"", "gunzip"),
        (b"REDIS0009", END + b"*1\r\n$8\r\nFLUSHALL\r\n", "run SAVE on the server"),
        (b"REDIS0009", END + b"REDIS0009", "more data after its end"),
    ]:
        result = load(member, header, *PLAIN, record)
        assert result.returncode == 1
        assert message in result.stderr
    assert "only in [0]" in load(member, b"REDIS0012", *PLAIN, flags=["--database=5=0"]).stderr
    assert redis.keys() == [b"earlier"]
