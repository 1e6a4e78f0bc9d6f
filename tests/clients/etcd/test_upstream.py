"""The test suites of etcd and of Kubernetes' storage layer, unmodified.

To select tests, pass `--upstream-args=-test.run=PATTERN`.
"""

import json
import os
import shutil
from pathlib import Path

import pytest

from support import ROOT, install
from support.go_test import run_go_tests
from support.processes import output

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("go_bin")]

MODULE = "go.etcd.io/etcd/tests/v3"
EXCLUDED = {"TestAuthority": "reads the debug log of Go's HTTP/2 server; 8 of its 20 cases also need Unix sockets"}


@pytest.fixture
def etcd_suite():
    def build(directory):
        install.go_get(directory, f"{MODULE}@v{install.ETCD_VERSION}")
        install.run(*"go test -mod=mod -c -vet=off -tags=e2e -o common.test".split(), f"{MODULE}/common", cwd=directory)

    return install.once(f"etcd-suite-{install.ETCD_VERSION}", build)


def test_etcd(binary, etcd_bin, etcd_suite, upstream_args, tmp_path, pytestconfig):
    """etcd's tests/common starts servers on ports 20000 to 20014. `launcher` replaces the `etcd` binary."""
    source = Path(json.loads(output("go", "mod", "download", "-json", MODULE, cwd=etcd_suite))["Dir"])
    server = etcd_bin / "etcd" if pytestconfig.getoption("reference") else Path(__file__).with_name("launcher")
    links = {"etcd": server, "etcdctl": etcd_bin / "etcdctl", "triune": binary, "fixtures": source / "fixtures"}
    for name, target in links.items():
        (tmp_path / name).symlink_to(target)
    flags = ["-bin-dir", tmp_path, "-test.v", "-test.timeout=1h", f"-test.skip=^({'|'.join(EXCLUDED)})$"]
    run_go_tests([etcd_suite / "common.test", *flags, *upstream_args], tmp_path / "log", cwd=source / "common")


def test_kubernetes_storage(binary, upstream_args, tmp_path):
    """tests/kubernetes pins the version, and starts a `triune` process wherever the tests would embed etcd."""
    module = ROOT / "tests/kubernetes"
    # Go adds the indirect requirements to this copy. The pinned release determines their versions.
    command = ["go", "test", "-mod=mod", f"-modfile={shutil.copy(module / 'go.mod', tmp_path)}"]
    # The build takes longer than the tests, so only the standard library is optimized.
    command += ["-gcflags=all=-N -l -dwarf=false", "-gcflags=std=", "-vet=off", "-count=1", "-timeout=30m", "-v"]
    command += ["k8s.io/apiserver/pkg/storage/etcd3", *upstream_args]
    run_go_tests(command, tmp_path / "log", cwd=module, env=os.environ | {"SERVER_BINARY": binary})
