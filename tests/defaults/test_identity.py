"""Nothing new passes as the old thing: a cluster, an archive, a listing, an import or a certificate."""

import shutil
import signal

import pytest

from defaults.helpers import issue_certificates, port_flags, problems, redis_of, start_one, status, triune
from support import HOST
from support.redis_client import connect

pytestmark = pytest.mark.gate

YEAR = 365 * 86_400


def start_in(cluster, directory, *flags):
    cluster.spawn("m0", [cluster.binary, "start", *port_flags(cluster), *flags], cwd=directory, env={})
    cluster.await_ready()


@pytest.mark.parametrize("flags", [[], ["--data-dir=data"]])
def test_existing_data_supplies_the_name_after_the_host_name_has_changed(new_cluster, tmp_path, flags):
    cluster = new_cluster(proxied=False, size=1)
    start_in(cluster, tmp_path, "--name=earlier-host", *flags)
    redis_of(cluster).set("k", "v")
    cluster.stop("m0")
    start_in(cluster, tmp_path, *flags)
    assert redis_of(cluster).get("k") == b"v"
    cluster.stop("m0")


def test_the_data_of_several_members_needs_a_name(new_cluster, tmp_path):
    for name in "ab":
        (tmp_path / "triune-data" / name / "wal").mkdir(parents=True)
    cluster = new_cluster(proxied=False, size=1)
    result = triune(cluster, "start", *port_flags(cluster), cwd=tmp_path, timeout=20)
    assert result.returncode == 64
    assert "members a, b" in result.stderr
    assert "--name" in result.stderr


def test_the_parent_of_a_data_directory_does_not_become_a_new_cluster(new_cluster):
    cluster = start_one(new_cluster)
    cluster.stop("m0")
    result = triune(cluster, "start", f"--data-dir={cluster.directory}", *port_flags(cluster), timeout=20)
    assert f"did you mean --data-dir {cluster.data_dir(0)}?" in result.stderr


def test_a_single_member_rejects_a_list_of_members_that_it_never_had(new_cluster, ports):
    cluster = start_one(new_cluster)
    cluster.stop("m0")
    peers = f"--initial-cluster={cluster.peers([0])},b={HOST}:{next(ports)},c={HOST}:{next(ports)}"
    flags = ["--name=m0", f"--data-dir={cluster.data_dir(0)}", peers, *port_flags(cluster)]
    result = triune(cluster, "start", *flags, timeout=20)
    assert result.returncode != 0
    assert "also list b, c" in result.stderr
    cluster.start_all()


def test_an_empty_mount_point_does_not_pass_as_the_archive(new_cluster, tmp_path):
    mount, volume = tmp_path / "mount", tmp_path / "volume"
    mount.mkdir()
    cluster = start_one(new_cluster, f"--archive={mount}")
    redis_of(cluster).set("k", "v")
    cluster.until("the archive is recorded", lambda: list(cluster.data_dir(0).glob("archived-*")))
    cluster.stop("m0")
    mount.rename(volume)
    mount.mkdir()

    cluster.start_all()
    cluster.until("there is a problem", lambda: "has archived there before" in (problems(cluster) or ""))
    assert not list(mount.iterdir())
    volume.rename(mount)
    cluster.until("the archive continues", lambda: "has archived there before" not in problems(cluster))

    mount.rename(volume)
    mount.mkdir(exist_ok=True)
    redis_of(cluster).set("k", "w")
    cluster.until("a running member notices too", lambda: "has archived there before" in problems(cluster))


def test_an_import_that_was_killed_is_a_problem_until_the_ttls_are_restored(new_cluster, ports):
    cluster, port = start_one(new_cluster), next(ports)
    options = ["--port", str(port), "--bind", HOST, "--save", "", "--repl-diskless-sync-delay", "0"]
    cluster.spawn("redis", ["redis-server", *options], cwd=cluster.directory)
    cluster.until("Redis serves", lambda: "Ready to accept" in (cluster.directory / "redis.out").read_text())
    connect(f"redis://{HOST}:{port}").set("session", "x", ex=600)
    redis = redis_of(cluster)
    other = connect(f"redis://{cluster.addresses('redis')[0]}/1")
    other.set("forever", "x", ex=500 * YEAR)
    assert "import" not in problems(cluster)

    command = ["import", "redis", f"--endpoints={cluster.addresses('etcd')[0]}"]
    importer = cluster.spawn("import", [cluster.binary, *command, f"--follow={HOST}:{port}"])
    cluster.until("the key is copied", lambda: redis.exists("session"))
    importer.send_signal(signal.SIGHUP)
    cluster.stop("import", "redis")
    assert "--restore-ttls" in problems(cluster)
    assert triune(cluster, *command, "--restore-ttls").returncode == 0
    assert 0 < redis.ttl("session") <= 600
    assert other.ttl("forever") > 499 * YEAR
    assert "import" not in problems(cluster)


def test_a_restart_is_unsafe_with_a_certificate_that_the_peers_do_not_trust(cluster, tmp_path):
    issue_certificates(tmp_path / "old")
    issue_certificates(tmp_path / "new")
    for member in cluster.members:
        own = shutil.copytree(tmp_path / "old", tmp_path / f"m{member}")
        cluster.start(member, *(f"--tls-peer-{name}={own}/{name}.pem" for name in ("ca", "cert", "key")))
    cluster.await_ready()
    cluster.until("a restart is safe", lambda: status(cluster, "--check").returncode in (0, 3))

    # Even if the member itself trusts both authorities, its peers do not.
    for trusted in (["new"], ["new", "old"]):
        shutil.copytree(tmp_path / "new", tmp_path / "m1", dirs_exist_ok=True)
        (tmp_path / "m1/ca.pem").write_text("".join((tmp_path / ca / "ca.pem").read_text() for ca in trusted))
        cluster.until("the handshake fails", lambda: "a handshake with" in problems(cluster))
        assert status(cluster, "--check").returncode == 4
        shutil.copytree(tmp_path / "old", tmp_path / "m1", dirs_exist_ok=True)
        cluster.until("a restart is safe", lambda: status(cluster, "--check").returncode in (0, 3))
