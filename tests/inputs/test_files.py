"""A file gives the same result however it was saved, and a value however it was typed."""

import json

import pytest
from redis import AuthenticationError

from defaults.helpers import issue_certificates, port_flags, redis_of, start_one, triune
from inputs.helpers import SAVED, command, succeed
from support.oidc import Issuer

pytestmark = pytest.mark.gate


def records(member, topic):
    lines = succeed(member, f"consume {topic} --json").splitlines()
    return [(record["key"], record["value"]) for record in map(json.loads, lines)]


def produce(member, topic, data, *flags):
    return command(member, f"produce {topic}", *flags, input=data.decode("latin-1"), encoding="latin-1")


def test_produce(member):
    expected = [("17", "paid"), ("18", "né")]
    as_json = "".join(json.dumps({"key": key, "value": value}, ensure_ascii=False) + "\n" for key, value in expected)
    for number, (name, save) in enumerate(SAVED.items()):
        assert produce(member, f"json{number}", save(as_json), "--json").returncode == 0, name
        assert records(member, f"json{number}") == expected, name
        assert produce(member, f"text{number}", save("17:paid\n18:né\n"), "--key-separator=:").returncode == 0, name
        # As in Kafka's console producer, blanks belong to a value.
        blanks = " \t" if name == "trailing blanks" else ""
        assert records(member, f"text{number}") == [(key, value + blanks) for key, value in expected], name

    assert "CR alone" in produce(member, "tabs", b"a\tb\rc\td\r").stderr
    produce(member, "tabs", b"a\tb\n", r"--key-separator=\t")
    assert records(member, "tabs") == [("a", "b")]

    produce(member, "binary", b'{"value": {"base64": "/w0="}}\r\n', "--json")
    assert records(member, "binary") == [(None, {"base64": "/w0="})]


def test_produce_stores_all_lines_before_a_bad_one_and_names_it(member):
    result = produce(member, "t", b'{"value": "some text"}\n' * 80_000 + b'{"value": }\n{"value": "late"}\n', "--json")
    assert result.returncode == 1
    assert "after 80000 acknowledged records: line 80001: " in result.stderr
    assert "at line 1" not in result.stderr
    assert succeed(member, "consume t") == "some text\n" * 80_000


@pytest.mark.parametrize("name", SAVED)
def test_settings_passwords_certificates_and_tokens(new_cluster, tmp_path, name):
    cluster = new_cluster(proxied=False, size=1)
    issuer = Issuer(cluster)
    issue_certificates(tmp_path)
    texts = {file: (tmp_path / file).read_text() for file in ("ca.pem", "cert.pem", "key.pem")}
    texts["triune.toml"] = f"""[tls]
ca = "ca.pem"
cert = "cert.pem"
key = "key.pem"
client_auth = "optional"
[auth]
root_password_file = "password"
jwt_key = "key.pem"
jwt_method = "ES256"
[oidc]
issuer = "{issuer.url}"
audience = "triune"
roles_claim = "groups"
role_prefix = "triune-"
"""
    texts["password"] = "pä ss\n"
    texts["token"] = issuer.token("ada", groups=["triune-monitor"], exp=2**32) + "\n"
    for file, text in texts.items():
        (tmp_path / file).write_bytes(SAVED[name](text))
    if name != "no final line break":
        issue_certificates(tmp_path / "other")
        bundle = [(tmp_path / "other/ca.pem").read_text(), texts["ca.pem"]]
        (tmp_path / "ca.pem").write_bytes(b"".join(map(SAVED[name], bundle)))
    cluster.flags.append("--config=triune.toml")
    cluster.start(0, cwd=tmp_path)

    def run(line, *words):
        return command(cluster, f"{line} --cacert=ca.pem", *words, cwd=tmp_path)

    cluster.until("root logs in", lambda: run("user list --user=root", "--password=pä ss").returncode == 0)
    assert (
        run("user add anna --role=monitor --new-password-file=password --cert=cert.pem --key=key.pem").returncode == 0
    )
    assert run("status --user=anna", "--password=pä ss").returncode == 0
    assert run("status --user=anna", "--password=pä").returncode == 1
    assert run("status --token-file=token").returncode == 0


def test_a_password_that_was_stored_with_the_quirks_of_its_file_still_works(new_cluster, tmp_path):
    """0.5.0 kept the byte order mark and the blanks of a password file."""
    (tmp_path / "password").write_text("first")
    cluster = start_one(new_cluster, f"--root-password-file={tmp_path}/password")
    redis = redis_of(cluster)
    redis.connection_pool.connection_kwargs |= {"username": "root", "password": "first"}
    redis.execute_command("ACL", "SETUSER", "anna", "on", ">secret ", "+ping")
    redis.execute_command("ACL", "SETUSER", "root", "resetpass", ">\ufeffsecret")

    for user, password in ("root", "secret"), ("root", "\ufeffsecret"), ("root", "\ufeffsecret\r"), ("anna", "secret "):
        assert redis.execute_command("AUTH", user, password)
    for user, password in ("root", "other"), ("anna", "secret"), ("anna", "secret \r"):
        with pytest.raises(AuthenticationError):
            redis.execute_command("AUTH", user, password)


@pytest.mark.parametrize(
    ("content", "cause"), [("pä".encode("latin-1"), "UTF-8"), (b"a\nb\n", "one line"), (b"\xef\xbb\xbf\r\n", "empty")]
)
def test_an_ambiguous_password_file_is_rejected_with_the_cause(cluster, tmp_path, content, cause):
    (tmp_path / "password").write_bytes(content)
    assert cause in triune(cluster, "start", "--root-password-file=password", *port_flags(cluster), cwd=tmp_path).stderr


def test_values_as_people_type_them(new_cluster, tmp_path):
    typed = ["--etcd-quota=8Gi", "--log-level=INFO", "--mq-auto-create-topics=False", "--mq-retention=30D"]
    cluster = start_one(new_cluster, *typed, "--listeners=etcd, Kafka, admin")
    assert cluster.metric(0, "etcd_server_quota_backend_bytes") == 8 << 30
    assert command(cluster, "produce new", input="a\n").returncode == 1
    succeed(cluster, "topic create t")
    assert str(30 * 86_400_000) in succeed(cluster, "topic settings t")
    assert "1000s or in 1024s" in triune(cluster, "start", "--etcd-quota=8GB", cwd=tmp_path).stderr
