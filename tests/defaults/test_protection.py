"""Protection that was asked for is present, or the request fails. No secret appears in an error."""

import ssl
import stat
from http.client import HTTPConnection, HTTPSConnection

import pytest
from redis import ResponseError

from defaults.helpers import issue_certificates, port_flags, problems, redis_of, start_one, status, triune
from support import HOST
from support.cluster import Cluster
from support.isolation import PRIVATE_NETWORK
from support.oidc import Issuer
from support.postgres import migration
from support.processes import output

pytestmark = pytest.mark.gate


def get(cluster, port, path, headers=None, context=None, host=HOST):
    address = host, cluster.ports[0][port]
    connection = HTTPSConnection(*address, context=context) if context else HTTPConnection(*address)
    try:
        connection.request("GET", path, headers=headers or {})
        return connection.getresponse().status
    except OSError:
        return None
    finally:
        connection.close()


def test_no_other_user_can_read_the_data_even_in_an_existing_directory(new_cluster):
    cluster = new_cluster(proxied=False, size=1)
    directory = cluster.data_dir(0)
    directory.mkdir(mode=0o755)
    for _ in range(2):
        cluster.start_all(umask=0o022)
        redis_of(cluster).set("k", "v")
        cluster.stop("m0")
        paths = [directory, *directory.rglob("*")]
        assert [path for path in paths if stat.S_IMODE(path.stat().st_mode) & 0o077] == []
        for path in paths:
            path.chmod(0o755 if path.is_dir() else 0o644)


def test_pgsslmode_counts(new_cluster, postgres):
    cluster = new_cluster(proxied=False, size=1)
    cluster.add_source(postgres)
    cluster.env = {"PGSSLMODE": "require"}
    cluster.start_all()
    cluster.until("the source needs TLS", lambda: "TLS" in cluster.admin("source", "list"))


def test_a_password_for_the_default_user_needs_authentication(new_cluster):
    redis = redis_of(start_one(new_cluster))
    for rules in ["resetpass >pw", ">pw", "off", "reset"]:
        with pytest.raises(ResponseError, match="--root-password-file"):
            redis.execute_command(f"ACL SETUSER default {rules}")
    assert redis.execute_command("ACL SETUSER default -flushall")


@pytest.mark.isolated(*PRIVATE_NETWORK)
@pytest.mark.usefixtures("binary")
def test_an_open_port_on_any_address_rejects_a_foreign_host_name():
    address = "192.0.2.1"
    output("ip", "address", "add", address, "dev", "lo")
    with Cluster(proxied=False, size=1) as cluster:
        flags = [f"--data-dir={cluster.data_dir(0)}", "--insecure", "--listen-host=0.0.0.0", "--advertise-host=db.test"]
        cluster.ports[0]["admin"] = 8379
        cluster.spawn("m0", [cluster.binary, "start", *flags], env={})
        cluster.await_ready()
        for path in ["/keys", "/api/status"]:
            hosts = "evil.test", "localhost:8379", "db.test:8379"
            assert [get(cluster, "admin", path, {"Host": host}, host=address) for host in hosts] == [403, 200, 200]


def test_an_issuers_groups_are_no_roles_by_accident_and_a_key_may_reuse_its_id(new_cluster, tmp_path):
    cluster = new_cluster(proxied=False, size=1)
    issuer = Issuer(cluster)
    (tmp_path / "password").write_text("secret")
    flags = [f"--oidc-issuer={issuer.url}", "--oidc-audience=triune", "--oidc-roles-claim=groups"]
    flags += [f"--root-password-file={tmp_path}/password"]
    refused = triune(cluster, "start", *flags, *port_flags(cluster), cwd=tmp_path, timeout=20)
    assert "requires oidc.role_prefix" in refused.stderr

    cluster.flags += [*flags, "--oidc-role-prefix=", "--oidc-allow-root=true"]
    cluster.start_all()
    root = ["--user=root", "--password=secret", f"--endpoints={cluster.addresses('etcd')[0]}"]
    assert triune(cluster, "role", "add", "auditor", *root).returncode == 0

    def read_audit_log(group):
        return get(cluster, "admin", "/audit", {"Authorization": f"Bearer {issuer.token('ada', groups=[group])}"})

    assert [read_audit_log("root"), read_audit_log("auditor")] == [200, 401]
    issuer.keys.clear()
    issuer.add_key()
    assert read_audit_log("root") == 200


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('[source]\nurls = "shop=host=db password=hunter2', "line 2, near source.urls"),
        ('[source]\nurls = [\n"shop=host=db password=hunter2" x\n]', "line 3, near source.urls"),
        ("[auth]\npassword = hunter2", "line 2"),
        ('[archive]\nurl = "https://key:hunter2@bucket/path"', "archive.url"),
        ('[node]\njoin = "host=db password = hunter2"', "node.join"),
        ('[node]\njoin = "ada:hunter2@db/shop"', "node.join"),
        ('[archive]\nurl = "/a"\nrecipients = "AGE-SECRET-KEY-1hunter2"', "archive."),
    ],
)
def test_an_error_in_the_configuration_quotes_no_password(cluster, tmp_path, text, expected):
    (tmp_path / "triune.toml").write_text(text)
    result = triune(cluster, "start", "--config=triune.toml", *port_flags(cluster), cwd=tmp_path, timeout=20)
    assert expected in result.stderr
    assert "hunter2" not in result.stderr


def test_the_name_of_a_table_cannot_control_the_terminal(new_cluster, postgres):
    cluster = new_cluster([f"--source=shop={postgres.url}"], proxied=False, size=1)
    postgres.sql(migration())
    name = "red\x1b[31m\x9b"
    postgres.sql(f"""CREATE TABLE "{name}" (id int PRIMARY KEY);
        SELECT triune.track('"{name}"', invalidate => 'row:{{id}}', database => 0);
        ALTER TABLE "{name}" DISABLE TRIGGER USER""")
    cluster.start_all()
    cluster.until("the table is a problem", lambda: name in (problems(cluster) or ""))
    for text in [status(cluster).stdout, cluster.admin("source", "list")]:
        assert r"red\u001b[31m\u009b" in text
    assert "\x1b" not in cluster.log("m0")


def test_probes_need_no_certificate_and_nothing_else_is_served_without_one(new_cluster, tmp_path):
    cluster = new_cluster([*issue_certificates(tmp_path), "--tls-client-auth=true"], proxied=False, size=1)
    cluster.start(0)
    anonymous, known = (ssl.create_default_context(cafile=tmp_path / "ca.pem") for _ in range(2))
    known.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    cluster.until("the member is ready", lambda: get(cluster, "etcd", "/readyz", context=known) == 200)
    for port, path in [("admin", "/healthz"), ("admin", "/readyz?standby"), ("etcd", "/readyz")]:
        assert get(cluster, port, path, context=anonymous) == 200, path
    for port, path in [("admin", "/metrics"), ("admin", "/keys"), ("admin", "/api/status"), ("etcd", "/metrics")]:
        assert [get(cluster, port, path, context=context) for context in (anonymous, known)] == [401, 200], path


@pytest.mark.parametrize("variable", ["TRACES_SAMPLER=xray", "EXPORTER_OTLP_PROTOCOL=http/json"])
def test_an_unsupported_opentelemetry_setting_is_only_a_warning(new_cluster, ports, variable):
    cluster = new_cluster(proxied=False, size=1)
    name, value = variable.split("=")
    cluster.env = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{HOST}:{next(ports)}", f"OTEL_{name}": value}
    cluster.start_all()
    assert any("WARN" in line and value in line for line in cluster.log("m0").splitlines())
