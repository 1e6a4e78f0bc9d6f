"""A certificate or a URL that other programs accept works, or gets one sentence with the cause and the remedy."""

import os
import re
import shutil
import ssl
import subprocess
from base64 import b64encode
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from defaults.helpers import issue_certificates, port_flags, triune
from inputs.helpers import SAVED, command, get, succeed
from support import HOST
from support.cluster import background
from support.oidc import Issuer
from support.postgres import USER, migration
from support.processes import output

RAW_ERROR = re.compile(r"OtherError|Unsupported[A-Z]|CaUsedAs|UnknownIssuer|invalid peer certificate")
EC_KEY = ["ec", "-pkeyopt", "ec_paramgen_curve:P-256"]


def issue(directory, name, *flags, subject="root", key=EC_KEY):
    """Signs NAME.pem with the CA of `issue_certificates`. Without extensions, it has X.509 version 1."""
    request = output(
        "openssl", "req", "-newkey", *key, "-nodes", "-subj", f"/CN={subject}", "-keyout", f"{name}.key", cwd=directory
    )
    signer = ["-CA", "ca.pem", "-CAkey", "ca-key.pem", "-days", 90, *flags]
    output("openssl", "x509", "-req", *signer, "-out", f"{name}.pem", input=request, cwd=directory)


def assert_version_1(path):
    assert "Version: 1 " in output("openssl", "x509", "-in", path, "-noout", "-text")


def states(cluster):
    return dict(re.findall(r"^(\w+)  +(\w+)", cluster.admin("source", "list"), re.MULTILINE))


@pytest.mark.gate
@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
def test_postgres_with_a_certificate_of_version_1(new_cluster, new_postgres, tmp_path, version):
    issue_certificates(tmp_path)
    issue(tmp_path, "server", subject=HOST, key=["rsa:2048"])
    assert_version_1(tmp_path / "server.pem")
    postgres = new_postgres(f"ssl_max_protocol_version = '{version}'")
    data = postgres.directory / str(postgres.ports[0])
    for source, target in ("server.pem", "server.crt"), ("server.key", "server.key"):
        shutil.chown(shutil.copy(tmp_path / source, data / target), USER or os.getuid())
    postgres.sql("SET password_encryption = 'scram-sha-256'; ALTER ROLE postgres PASSWORD 'x,,y'")

    (tmp_path / "pgpass").write_bytes(SAVED["UTF-16"]("*:*:*:postgres:x,,y\n"))
    queries = {
        "default": "",
        "require": "sslmode=require&channel_binding=require&password=x,,y",
        "jdbc": "ssl=true&gssencmode=disable&client_encoding=UTF8&connect_timeout=0",
        "allow": f"sslmode=allow&target_session_attrs=any&sslcompression=0&hostaddr={HOST}",
        "verified": f"sslmode=verify-ca&sslrootcert={tmp_path}/ca.pem",
    }
    cluster = new_cluster(proxied=False, size=1)
    for name, query in queries.items():
        postgres.run("psql", postgres.url, "-c", f'CREATE DATABASE "{name}"')
        url = f"postgres://postgres@{HOST}:{postgres.ports[0]}/{name}?passfile={tmp_path}/pgpass"
        postgres.run("psql", url, "--single-transaction", "--file=-", input=migration())
        cluster.flags.append(f"--source={name}={url}&{query}".rstrip("&"))
    (data / "pg_hba.conf").write_text("hostssl all all all scram-sha-256\n")
    with open(data / "postgresql.conf", "a") as settings:
        print("ssl = on", file=settings)
    postgres.crash()

    cluster.start_all()
    running = set(queries) - {"verified"}
    cluster.until("the sources run", lambda: all(states(cluster).get(name) == "running" for name in running))
    cluster.until("the check fails", lambda: "X.509 version 1" in cluster.admin("source", "list"))
    assert states(cluster)["verified"] == "waiting"
    assert not RAW_ERROR.search(cluster.log("m0"))


@pytest.mark.gate
@pytest.mark.parametrize("option", ["gssencmode=require", "sslcrl=crl.pem", "sslcert=me.pem", "require_auth=md5"])
def test_an_option_that_cannot_be_honoured_is_named(cluster, tmp_path, option):
    result = triune(cluster, "start", f"--source=shop=postgres://{HOST}:1/shop?{option}", cwd=tmp_path)
    assert f"{option.split('=')[0]} is not supported; leave it out" in result.stderr


@pytest.mark.gate
def test_a_certificate_that_only_openssl_accepts(new_cluster, tmp_path):
    flags = issue_certificates(tmp_path)
    issue(tmp_path, "old")
    assert_version_1(tmp_path / "old.pem")
    (tmp_path / "is-ca").write_text(f"basicConstraints=CA:TRUE\nsubjectAltName=IP:{HOST},DNS:triune-member")
    (tmp_path / "leaf").write_text(f"subjectAltName=IP:{HOST},DNS:triune-member")
    issue(tmp_path, "marked", "-extfile", "is-ca")
    issue(tmp_path, "sha1", "-extfile", "leaf", "-sha1")
    issue(tmp_path, "short", "-extfile", "leaf", key=["rsa:1024"])

    cluster = new_cluster([*flags, "--tls-client-auth=true"], proxied=False, size=1)
    for name, remedy in {"old": "-extfile", "marked": "CA:FALSE", "sha1": "SHA-256", "short": "2048 bits"}.items():
        own = [flags[0], f"--tls-cert={name}.pem", f"--tls-key={name}.key"]
        error = triune(cluster, "start", *own, *port_flags(cluster), cwd=tmp_path, timeout=20).stderr
        assert remedy in error
        assert not RAW_ERROR.search(error), error

    cluster.start(0)

    def status(cert, key):
        return command(cluster, f"status --cacert=ca.pem --cert={cert} --key={key}", cwd=tmp_path)

    cluster.until("the member serves", lambda: status("cert.pem", "key.pem").returncode == 0)
    assert "X.509 version 1" in status("old.pem", "old.key").stderr
    redis_cli = ["redis-cli", "-p", str(cluster.ports[0]["redis"]), "--tls", "--cacert", "ca.pem"]
    assert subprocess.run([*redis_cli, "--cert", "old.pem", "--key", "old.key", "ping"], cwd=tmp_path).returncode == 1
    cluster.until("the member logs the cause", lambda: "X.509 version 1" in cluster.log("m0"))
    assert not RAW_ERROR.search(cluster.log("m0"))


@pytest.mark.long
def test_a_bucket_with_a_certificate_that_only_openssl_accepts(cluster, tmp_path):
    issue_certificates(tmp_path)
    issue(tmp_path, "old", subject=HOST)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "old.pem", tmp_path / "old.key")
    with HTTPServer((HOST, next(cluster.free_ports)), BaseHTTPRequestHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        background(server.serve_forever)
        env = {"AWS_ENDPOINT_URL": f"https://{HOST}:{server.server_port}", "SSL_CERT_FILE": tmp_path / "ca.pem"}
        env |= {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
        error = triune(cluster, "archive", "list", "s3://bucket/archive", env=env).stderr
        server.shutdown()
    assert "X.509 version 3" in error
    assert not RAW_ERROR.search(error), error


@pytest.mark.gate
def test_the_console_takes_a_certificate(new_cluster, tmp_path):
    (tmp_path / "password").write_text("secret")
    flags = [*issue_certificates(tmp_path), "--tls-client-auth=optional", f"--root-password-file={tmp_path}/password"]
    cluster = new_cluster(flags, proxied=False, size=1)
    cluster.start(0)
    add = "user add anna --prefix=order --no-password --cacert=ca.pem --cert=cert.pem --key=key.pem"
    cluster.until("anna is added", lambda: command(cluster, add, cwd=tmp_path).returncode == 0)
    (tmp_path / "client").write_text("extendedKeyUsage=clientAuth")

    def page(user, path):
        context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        if user:
            issue(tmp_path, user, "-extfile", "client", subject=user)
            context.load_cert_chain(tmp_path / f"{user}.pem", tmp_path / f"{user}.key")
        connection = HTTPSConnection(HOST, cluster.ports[0]["admin"], context=context)
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()

    assert "Fault tolerance" in page("root", "/")[1]
    assert "Your roles allow these pages" in page("anna", "/")[1]
    statuses = [page(user, "/keys?prefix=private")[0] for user in ("root", "anna", "stranger", None)]
    assert statuses == [200, 403, 403, 401]


@pytest.mark.gate
def test_the_console_takes_a_token_and_tells_a_wrong_password_from_none(new_cluster, tmp_path):
    cluster = new_cluster(proxied=False, size=1)
    issuer = Issuer(cluster)
    (tmp_path / "password").write_text("secret")
    cluster.flags += [f"--oidc-issuer={issuer.url}", "--oidc-audience=triune", "--oidc-roles-claim=groups"]
    cluster.flags += ["--oidc-role-prefix=triune-", f"--root-password-file={tmp_path}/password"]
    cluster.start_all()
    for role in "monitor", "shop --prefix=order":
        succeed(cluster, f"role add {role} --user=root:secret")

    def page(path, group, **claims):
        return get(cluster, path, Authorization=f"Bearer {issuer.token('ada', groups=[group], **claims)}")

    assert "Fault tolerance" in page("/", "triune-monitor")[1]
    assert "Your roles allow these pages" in page("/", "triune-shop")[1]
    assert [page(path, "triune-shop")[0] for path in ("/keys?prefix=order", "/cache?key=order", "/slow")] == [
        200,
        200,
        403,
    ]
    assert page("/", "triune-monitor", exp=1)[0] == 401

    for login in b"root:other", b"nobody:secret":
        wrong = get(cluster, "/", Authorization=f"Basic {b64encode(login).decode()}")
        assert wrong == (401, "the user name or the password is wrong\n")
    assert "wrong" not in get(cluster, "/")[1]
