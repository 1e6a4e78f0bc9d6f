"""The calls that every driver makes, and what each must leave in Triune."""

import itertools
import json
import uuid
from dataclasses import dataclass

TOPIC = "values"
DATABASE = 8
TEXTS = [
    "",
    "a\\\\b",
    "C:\\new\\101",
    "\\x41 and more",
    'it\'s "so"',
    "$1 ? %s :name ${x}",
    "{a,b}",
    "NULL",
    " é漢😀\r\n\t",
]
# These look like bytes or objects that a driver has turned into text.
SUSPECT_TEXTS = ["\\x41", "a\ufffdb", "[object Object]"]
BYTES = [b"", b"\0", b"\\x41", b"a\\\\b", b'{"id":"\xc3\xa9"}', b"\x08\x96\x01", b"\xef\xbb\xbfa", bytes(range(256))]
RANDOM_VALUES = 4


@dataclass
class Case:
    """`sql` has a `?` for each of `values`.

    `effect` is a record's key, value and headers, or a Redis command that reads and its reply.
    `doubt` says why the call may raise instead: "suspect" text, a "rounded" integer, or uncast "bytes" or another
    "type" in place of text.
    """

    sql: str
    values: list
    effect: tuple
    doubt: str | None = None

    def line(self):
        kinds = {bytes: "bytes", str: "text", int: "int", float: "float", uuid.UUID: "uuid", dict: "json"}
        kinds[type(None)] = "null"
        return "\t".join([self.sql, *(f"{kinds[type(value)]}:{encode(value).hex()}" for value in self.values)])


def encode(value):
    if isinstance(value, dict):
        return json.dumps(value, ensure_ascii=False).encode()
    return value if isinstance(value, bytes) else str(value).encode()


def matches(found, expected):
    """Drivers and PostgreSQL may format a JSON document in their own way. Everything else is compared as bytes."""
    if isinstance(expected, (list, tuple)):
        return len(found) == len(expected) and all(map(matches, found, expected))
    if isinstance(expected, dict):
        try:
            return json.loads(found) == expected
        except (TypeError, ValueError):
            return False
    if None in (found, expected):
        return found is expected
    return encode(found) == encode(expected)


def make(prefix, random):
    """All keys begin with `prefix`.

    No two queries are equal, because MyBatis would answer the second from its cache.
    """
    names = (f"{prefix}/{number}" for number in itertools.count())
    alphabet = "\\\\'\"{},%?$:; \nabx0é漢😀"
    texts = TEXTS + ["t" + "".join(random.choices(alphabet, k=random.randrange(40))) for _ in range(RANDOM_VALUES)]
    blobs = BYTES + [random.randbytes(random.randrange(1, 40)) for _ in range(RANDOM_VALUES)]
    integer, fraction = random.randrange(1 << 52), random.randrange(1000) + 0.25
    identifier = uuid.UUID(int=random.getrandbits(128), version=4)
    document = {"id": 7, "text": texts[-1], "list": [None, "a\ufffdb"]}

    def everywhere(value, doubt=None, place="?", suffix=""):
        name = next(names)
        yield Case(f"SELECT triune.publish{suffix}(?, ?, {place})", [TOPIC, name, value], (name, value, []), doubt)
        name = next(names)
        yield Case(f"SELECT triune.put{suffix}(?, {place})", [name, value], (["KV.GET", name], value), doubt)
        name = next(names)
        sql = f"CALL triune.run(triune.redis{suffix}({DATABASE}, 'SET', ?, {place}))"
        yield Case(sql, [name, value], (["GET", name], value), doubt)

    def as_key(key, doubt=None, place="?"):
        value = next(names) + "\\\\"
        yield Case(f"SELECT triune.publish(?, {place}, ?)", [TOPIC, key, value], (key, value, []), doubt)

    def pushed(function, places, values, doubt=None, literals=()):
        name = next(names) + "\\\\"
        sql = f"SELECT triune.{function}({DATABASE}, 'RPUSH', ?, {places})"
        yield Case(sql, [name, *values], (["LRANGE", name, 0, -1], [*literals, *values]), doubt)

    for text in texts:
        yield from everywhere(text)
        yield from as_key(text)
    for text in SUSPECT_TEXTS:
        yield from everywhere(text, "suspect")
        yield from as_key(text, "suspect")
        yield from everywhere(text.encode(), suffix="_bytes")
    for blob in blobs:
        yield from everywhere(blob, suffix="_bytes")
        yield from everywhere(blob, place="CAST(? AS bytea)")
        yield from everywhere(blob, "bytes")
        yield from as_key(blob, place="CAST(? AS bytea)")
        yield from as_key(blob, "bytes")
        yield from pushed("redis", "?, ?", ["a\\\\b", blob], "bytes")
    for value, type_name in (integer, "bigint"), (fraction, "float8"), (identifier, "uuid"), (document, "jsonb"):
        for doubt, place in ("type", "?"), (None, f"CAST(? AS {type_name})"):
            yield from everywhere(value, doubt, place)
            yield from pushed("redis", f"?, {place}", ["a\\\\b", value], doubt)
            if type_name in ("bigint", "uuid"):
                yield from as_key(value, doubt, place)
    yield from pushed("redis", ", ".join("?" * len(texts)), texts)
    yield from pushed("redis_bytes", ", ".join("?" * len(blobs)), blobs)

    # Beside a float, PostgreSQL would round the last value.
    for place, doubt in ("CAST(? AS bigint)", "rounded"), ("CAST(CAST(? AS bigint) AS text)", None):
        yield from pushed("redis", f"1, CAST(? AS float8), {place}", [fraction, 1 << 52], doubt, [1])
    yield from as_key(None)
    for function in "publish", "publish_bytes":
        name = next(names)
        yield Case(f"SELECT triune.{function}(?, ?, ?, ?, ?)", [TOPIC, name, None, None, 0], (name, None, []))
    for seconds, doubt in ("600", None), (600, "type"):
        name = next(names)
        values = [DATABASE, "SET", name, "a", "EX", seconds]
        yield Case("SELECT triune.redis(?, ?, ?, ?, ?, ?)", values, (["GET", name], "a"), doubt)
    name = next(names)
    sql = f"SELECT triune.redis({DATABASE}, 'ZADD', ?, ?, ?, ?, ?)"
    yield Case(sql, [name, fraction, "b", -1, "a"], (["ZRANGE", name, 0, -1], ["a", "b"]), "type")
    name = next(names)
    yield Case("CALL triune.run(triune.put(?, 'a'), triune.delete(?))", [name, name], (["KV.GET", name], None))
    sql = f"CALL triune.run(triune.redis({DATABASE}, 'SET', ?, 'a'), triune.invalidate(?, ?))"
    yield Case(sql, [name, DATABASE, name], (["GET", name], None))
    name = next(names)
    sql = "SELECT triune.publish(?, ?, json_build_object('text', CAST(? AS text)))"
    yield Case(sql, [TOPIC, name, texts[-1]], (name, {"text": texts[-1]}, []))
    headers = {"trace": texts[-1]}
    header_forms = (json.dumps(headers), "?", None), (headers, "?", "type"), (headers, "CAST(? AS jsonb)", None)
    for function, value in ("publish", texts[-2]), ("publish_bytes", blobs[-1]):
        for given, place, doubt in header_forms:
            name = next(names)
            sql = f"SELECT triune.{function}(?, ?, ?, headers => {place})"
            yield Case(sql, [TOPIC, name, value, given], (name, value, [("trace", texts[-1])]), doubt)
    name = next(names)
    yield from [Case(f"CALL triune.run(triune.redis({DATABASE}, 'INCR', ?))", [name], (["GET", name], 2))] * 2
