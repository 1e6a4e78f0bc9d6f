"""Checks a release archive as its user would: the wheel, unit, image, compose file and chart. Needs root."""

import json
import os
import re
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import yaml

from deploy.chart import CHART, Chart, Load, assert_rejected, say
from deploy.containers import Runtime, Sandbox, sh, until
from deploy.kubernetes import Kubelet, api, passes, secret, start_control_plane
from deploy.production import check_production
from support import ROOT, install
from support.processes import output

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("kubernetes_bin")]


# Every process that a test starts ends with its PID namespace.
in_namespaces = pytest.mark.isolated("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")


@pytest.fixture(scope="module")
def release(pytestconfig, tmp_path_factory):
    """The directory of the unpacked archive."""
    install.programs("buildah", "docker-compose", "socat", "systemd-analyze")
    archive = Path(pytestconfig.getoption("release_archive") or output(ROOT / "scripts/release")).resolve()
    directory = tmp_path_factory.mktemp("release")
    sh("sha256sum", "--check", f"{archive}.sha256", cwd=archive.parent)
    sh("tar", "-xf", archive, "-C", directory)
    return directory / archive.name.removesuffix(".tar.gz")


def start_runtime(directory, release):
    """Also changes the working directory and the environment, so the test must be isolated."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith("TRIUNE_")]:
        del os.environ[name]
    os.chdir(release)
    print(f"after a failure, the logs are in {directory}")
    return Runtime(directory, release)


@in_namespaces
def test_image(release, tmp_path):
    runtime = start_runtime(tmp_path, release)
    assert not runtime.user.startswith(("0", "root"))
    check_late_name(runtime)
    check_compose(runtime)


@in_namespaces
def test_chart_on_kubernetes(release, tmp_path, postgres_bin):
    runtime = start_runtime(tmp_path, release)
    start_control_plane(tmp_path, release / "triune")
    kubelet = Kubelet(runtime)
    check_chart(Chart(kubelet))
    check_production(kubelet, release / "triune", postgres_bin)


def test_wheel(release, tmp_path):
    wheel = Path(output(ROOT / "scripts/wheel", release))
    environment = tmp_path / "venv"
    sh(sys.executable, "-m", "venv", environment)
    sh(environment / "bin/pip", "install", "--no-index", wheel)
    assert (environment / "bin/triune").read_bytes() == (release / "triune").read_bytes()

    version = sh(release / "triune", "--version").split()[1]
    info = f"triune-{version}.dist-info"
    licenses = [path.name for path in release.glob("LICENSE*")]
    assert "LICENSES-THIRD-PARTY" in licenses
    with zipfile.ZipFile(wheel) as contents:
        assert {name for name in contents.namelist() if not name.startswith(info)} == {
            f"triune-{version}.data/scripts/triune"
        }
        for name in licenses:
            assert contents.read(f"{info}/licenses/{name}") == (release / name).read_bytes()
            assert f"License-File: {name}\n" in contents.read(f"{info}/METADATA").decode()

    probe = "triune", "dev", "--", "python", ROOT / "tests/deploy/probe.py"
    assert sh(*probe, cwd=tmp_path, env={"PATH": str(environment / "bin")}).count("replies") == 3


def test_sbom(release):
    sbom = json.loads((release / "sbom.cdx.json").read_text())
    assert sbom["metadata"]["component"]["version"] == sh(release / "triune", "--version").split()[1]
    listed = {f"{component['name']}-{component['version']}" for component in sbom["components"]}
    # The location of a panic names the directory of its crate.
    paths = re.findall(rb"/registry/src/[\w.-]+/([\w.+-]+)/", (release / "triune").read_bytes())
    linked = {path.decode() for path in paths}
    assert len(linked) > 50
    assert linked <= listed


def test_systemd_unit(release, tmp_path):
    unit = tmp_path / "triune.service"
    unit.write_text((release / "deploy/triune.service").read_text().replace("/usr/local/bin", str(release)))
    assert not sh("sh", "-c", f"systemd-analyze verify {unit} 2>&1")


def test_chart_is_valid(release, tmp_path, monkeypatch):
    monkeypatch.chdir(release)
    validate = Path(sys.executable).with_name("kubernetes-validate")
    sh("helm", "lint", "--strict", CHART)
    other = "replicas=5,tlsSecret=a,rootSecret=b,listenHost=::,storage.className=c,extraArgs={-d},extraEnv[0].name=E"
    other += ",bucket.url=s3://a/b,bucket.endpoint=http://c:9000,bucket.region=d,bucket.secret=e"
    other += ",archive.url=s3://a/c,archive.recipient=age1a,archive.identitySecret=f,serviceAccount.annotations.g=h"
    other += ",oidc.issuer=https://i,oidc.caSecret=j,users.k.secret=l,users.k.permissions={--all},sources.k.secret=m"
    other += (
        ",external.domain=n,external.sourceRanges={10.0.0.0/8},networkPolicy.clients[0].podSelector.matchLabels.o=p"
    )
    other += ",commonLabels.q=r,podLabels.s=t,priorityClassName=u,podSecurityContext.fsGroup=null"
    restore, standby = f"{other},restore.from=s3://a/d", f"{other},standby.url=s3://a/c"
    for values in (
        "replicas=1",
        "replicas=6,separateNodes=true",
        "replicas=7,dataGroups=24,zones=true",
        restore,
        standby,
    ):
        (tmp_path / "chart.yaml").write_text(sh("helm", "template", "shop", CHART, "--set", values))
        sh(validate, "--strict", tmp_path / "chart.yaml", "deploy/helm/recover.yaml")
    # Tools that only render the chart must get the same objects each time.
    own_secrets = "--set=tlsSecret=a,rootSecret=b,monitoring.enabled=true,monitoring.secret=c"
    assert sh("helm", "template", CHART, own_secrets) == sh("helm", "template", CHART, own_secrets)


def render(values):
    """Returns the objects of a chart that has all Jobs, and the templates of their pods."""
    values += ",dataGroups=8,users.web.permissions={--all}"
    objects = [it for it in yaml.safe_load_all(sh("helm", "template", ROOT / CHART, f"--set={values}")) if it]
    owners = [it for it in objects if "template" in it.get("spec", {})]
    assert sorted(it["kind"] for it in owners) == ["Deployment", "Job", "Job", "Job", "Job", "StatefulSet"]
    return objects, [it["spec"]["template"] for it in owners]


def test_chart_passes_labels_and_priority_to_all_pods():
    objects, pods = render("commonLabels.team=a,commonLabels.tier=b,podLabels.tier=c,priorityClassName=high")
    for it in objects:
        assert it["metadata"]["labels"].items() >= {"team": "a", "tier": "b"}.items(), it["kind"]
    for pod in pods:
        assert pod["metadata"]["labels"].items() >= {"team": "a", "tier": "c"}.items()
        assert pod["spec"]["priorityClassName"] == "high"
    # A StatefulSet's selector cannot change, and must not match the pod of a Job.
    [selector] = [it["spec"]["selector"]["matchLabels"] for it in objects if it["kind"] == "StatefulSet"]
    assert all(name.startswith("app.kubernetes.io/") for name in selector)
    assert sum(pod["metadata"]["labels"].items() >= selector.items() for pod in pods) == 1


def test_chart_treats_null_as_unset():
    _, pods = render("commonLabels=null,podLabels=null,podAnnotations=null,priorityClassName=null")
    assert not any("priorityClassName" in pod["spec"] for pod in pods)


@pytest.mark.parametrize(("value", "expected"), [("1000680000", 1000680000), ("null", None)])
def test_chart_runs_as_another_user_or_the_one_of_the_platform(value, expected):
    ids = "runAsUser", "runAsGroup", "fsGroup"
    _, pods = render(",".join(f"podSecurityContext.{name}={value}" for name in ids))
    for pod in pods:
        context = pod["spec"]["securityContext"]
        assert [context.get(name) for name in ids] == [expected] * 3
        assert context["runAsNonRoot"]


INVALID_VALUES = {
    "replica=5": "'replica' not allowed",
    "storage.sise=20Gi": "'sise' not allowed",
    "resources.limit.memory=4Gi": "'limit' not allowed",
    "users.web.permissions={--prefx=order}": "/users/web/permissions/0",
    "users.root.permissions={--all}": "'root'",
    "restore.from=/archive,restore.at=yesterday": "/restore/at",
    "restore.from=/archive": "set rootSecret",
    "restore.from=/archive,archive.recipient=age1a": "set archive.identitySecret",
    "restore.from=/archive,archive.url=/archive": "needs restore.at",
    "standby.url=/archive,replicas=6": "at most five members",
    "sources.shop.secret=shop": "needs a user",
    "external.domain=example.com": "needs external.sourceRanges",
    "dataGroups=8,membersJob=false": "needs membersJob",
    "separateNodes=true,affinity.nodeAffinity.a=b": "only one of them",
    "history=null": "--reset-then-reuse-values",
    "podSecurityContext=null": "set only its three IDs to null",
    r"podLabels.app\.kubernetes\.io/component=member": "app.kubernetes.io/component",
    "podSecurityContext.runAsUser=triune": "/podSecurityContext/runAsUser",
}


@pytest.mark.parametrize("values", INVALID_VALUES)
def test_chart_rejects_invalid_values(values):
    assert_rejected(INVALID_VALUES[values], "template", "shop", ROOT / CHART, f"--set={values}")


def check_late_name(runtime):
    sandbox, log = Sandbox(runtime, "late"), runtime.directory / "late.log"
    arguments = "start --name=late --listen-host=late.internal --insecure".split()
    process = sandbox.start(arguments, {}, {"/data": runtime.volume("late")})
    until("it waits for its name", lambda: "waiting for DNS" in log.read_text())
    runtime.resolve("late.internal", sandbox.address)
    until("it serves", lambda: passes("http://late.internal:8379/readyz"))
    process.terminate()
    assert process.wait() == 0
    say("a member waits until its name is in DNS")


def check_compose(runtime):
    service = yaml.safe_load(sh("docker-compose", "-f", "deploy/compose.yaml", "config"))["services"]["triune"]
    # A named volume begins as a copy of the image's directory.
    volume = runtime.directory / "compose"
    sh("cp", "-a", runtime.root / "data", volume)

    def up():
        sandbox = Sandbox(runtime, "compose", "triune")
        process = sandbox.start(shlex.split(service["command"]), {}, {"/data": volume})
        until("it is healthy", lambda: sandbox.start([], {}, {}, service["healthcheck"]["test"][1:]).wait() == 0)
        return sandbox, process

    sandbox, process = up()
    load = Load(lambda: ["triune"])
    load.stop()
    process.terminate()
    assert process.wait() == 0
    sandbox.close()

    # A new container has another address, and continues with the volume.
    sandbox, process = up()
    for port in yaml.safe_load(Path("deploy/compose.yaml").read_text())["services"]["triune"]["ports"]:
        sandbox.publish(port)
    load.verify("127.0.0.1")
    # Unlike here, the host of a real engine may have no route to the container.
    assert " at 127.0.0.1:9092" in sh("kcat", "-b", "127.0.0.1", "-L")
    in_other_container = "ip", "netns", "exec", Sandbox(runtime, "application").link
    records = sh(*in_other_container, "kcat", "-b", "triune", "-C", "-t", "orders", "-e", "-q").split()
    assert load.acknowledged <= set(records)
    process.terminate()
    assert process.wait() == 0
    say(f"the compose file serves the host and another container: {len(load.acknowledged)} commits")


def check_chart(chart):
    chart.helm("install", "--set=replicas=1")
    (chart.directory / "ca.pem").write_text(secret("triune-tls")["ca.crt"])
    load = Load(chart.hosts, chart.directory / "ca.pem", secret("triune-root")["password"])

    def settled(step, count):
        until(f"{count} members vote", lambda: len(chart.hosts()) == count == len(chart.kubelet.pods))
        members = json.loads(load.etcdctl(chart.hosts()[0], "member", "list", "-w", "json"))["members"]
        assert sorted(member["name"] for member in members) == [f"triune-{n}" for n in range(count)], members
        load.await_progress()
        say(f"{step}: {len(load.acknowledged)} commits acknowledged, {load.failures} calls failed")

    settled("installed with one member", 1)
    first = chart.pod(0)
    assert first.execute("triune", "member", "list") == 0
    for count in 3, 5, 3:
        chart.upgrade(f"--set=replicas={count}")
        settled(f"scaled to {count}", count)
    assert chart.pod(0) is first, "scaling restarts no member"
    assert first.starts == 1, "scaling restarts no member"
    budget = "poddisruptionbudgets/triune"
    until("one pod may be evicted", lambda: api(budget, group="apis/policy/v1")["status"]["disruptionsAllowed"] == 1)

    chart.lose_volumes(0)
    settled("the first member lost its volume", 3)
    chart.helm("rollback")
    settled("rolled back to 5, onto the volumes of removed members", 5)
    check_rejected_upgrades()
    settled("Kubernetes refused to scale to 3", 5)
    chart.pod(3).lose_machine()
    until("it is not ready", lambda: len(chart.hosts()) == 4)
    restart = [
        "helm",
        "upgrade",
        "triune",
        CHART,
        "--reuse-values",
        "--set=podAnnotations.restart=early",
        "--timeout=20s",
    ]
    assert subprocess.run(restart, capture_output=True).returncode
    assert chart.pod(4).starts == 1
    rejection, logs = "triune-3; nothing was changed", "*before-upgrade*.log"
    until("the Job says why", lambda: any(rejection in log.read_text() for log in chart.directory.glob(logs)))
    chart.upgrade("--set=replicas=3")
    settled("scaled to 3 while a surplus member was down", 3)
    chart.upgrade("--set=replicas=4")
    settled("scaled to 4, onto a volume that has not heard of its removal", 4)
    before = set(chart.kubelet.pods.values())
    chart.upgrade("--set=replicas=3", "--set=podAnnotations.restart=yes")
    settled("scaled to 3 and restarted", 3)
    assert before.isdisjoint(chart.kubelet.pods.values())
    load.stop()
    for host in chart.hosts():
        load.verify(host)
    say(f"all three stores of each member have all {len(load.acknowledged)} acknowledged commits")

    chart.lose_volumes(0, 2)
    until("the log says so", lambda: "the majority is lost" in (chart.directory / "triune-1.log").read_text())
    chart.upgrade("--set=stopped=true")
    until("the pods have stopped", lambda: not chart.kubelet.pods)
    sh("kubectl", "apply", "-f", "deploy/helm/recover.yaml")
    sh("kubectl", "wait", "pod/triune-recover", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=5m")
    sh("kubectl", "delete", "pod/triune-recover")
    sh("kubectl", "delete", "pvc", "data-triune-0", "data-triune-2")
    sh("helm", "upgrade", "triune", CHART, "--reuse-values", "--no-hooks", "--set=stopped=false")
    chart.upgrade()
    until("three members vote", lambda: len(chart.hosts()) == 3)
    load.verify(chart.pod(2).host)
    say("recovered from the loss of two volumes")

    chart.uninstall()
    chart.helm("install")
    load.verify(chart.pod(0).host)
    say("installed again onto the same volumes")
    chart.upgrade("--set=dataGroups=8")
    check_data_groups(chart, 6, 4)

    chart.uninstall()
    chart.delete_claims()
    chart.helm("install", "--set=replicas=6,dataGroups=8")
    check_data_groups(chart, 3)
    chart.uninstall()
    chart.delete_claims()


def check_rejected_upgrades():
    def objects():
        kinds = "statefulsets,configmaps,services,networkpolicies"
        listed = json.loads(sh("kubectl", "get", kinds, "-o", "json"))["items"]
        return [(it["kind"], it["metadata"]["name"], it.get("spec"), it.get("data")) for it in listed]

    before = objects()
    for values, reason in {
        "storage.size=20Gi": "cannot change storage.size",
        "storage.className=fast": "cannot change storage.className",
        "resources.requests.memory=4Gi": "must be less than or equal to memory limit",
        "serviceAccount.annotations.no key=a": 'Invalid value: "no key"',
        "podLabels.team=no value": 'Invalid value: "no value"',
        "extraVolumeMounts[0].name=none,extraVolumeMounts[0].mountPath=/none": 'Not found: "none"',
        "external.domain=example.com,external.sourceRanges={10.0.0/8}": "10.0.0/8",
    }.items():
        assert_rejected(reason, "upgrade", "triune", CHART, "--reuse-values", f"--set=replicas=3,{values}")
        assert objects() == before, values
    assert_rejected('Not found: "none"', "rollback", "triune")
    assert objects() == before
    # Helm leaves a rollback whose hook has failed pending, and refuses upgrades until another rollback.
    history = json.loads(sh("helm", "history", "triune", "-o", "json"))
    assert history[-1]["status"] == "pending-rollback", history
    [deployed] = [it["revision"] for it in history if it["status"] == "deployed"]
    sh("helm", "rollback", "triune", str(deployed), "--wait")


def check_data_groups(chart, *counts):
    """Scales to each count. The topic is new, so it is in a data group."""
    (chart.directory / "ca.pem").write_text(secret("triune-tls")["ca.crt"])
    assert chart.pod(0).execute("triune", "group", "list", "--wait") == 0
    assert chart.pod(0).execute("triune", "topic", "create", "invoices", "--partitions=8") == 0
    load = Load(chart.hosts, chart.directory / "ca.pem", secret("triune-root")["password"], "invoice")
    for count in counts:
        load.await_progress()
        chart.upgrade(f"--set=replicas={count}")
        until(f"{count} members serve", lambda: len(chart.hosts()) == count == len(chart.kubelet.pods))
        assert chart.pod(0).execute("triune", "group", "list", "--wait") == 0
    load.stop()
    for host in chart.hosts():
        load.verify(host)
    say(f"scaled to {counts} with data groups: {len(load.acknowledged)} commits present, {load.failures} calls failed")
