"""The S3 client against MinIO behind a proxy: slow links, renewed keys, object lock, and the parameters of a URL.

Unanswered requests are in test_recovery_targets.py.
"""

import os
from contextlib import closing

import pytest
from minio.credentials import AssumeRoleProvider

from faults.archive_workload import await_restore_point, triune
from support.bucket_proxy import Rejected
from support.buckets import KEY, REGION, SECRET
from support.cluster import TIMEOUT_SECONDS
from support.redis_client import connect

pytestmark = pytest.mark.long


@pytest.fixture
def regions(new_regions):
    return new_regions(size=1)


@pytest.fixture
def primary(regions):
    return regions.primary


@pytest.fixture
def proxy(regions):
    return regions.proxies["primary"]


def start_archiving(regions):
    regions.start_primary()
    regions.write_to(regions.primary)
    served = regions.proxies["primary"].served
    regions.primary.until("there is a cut", lambda: any(it.kind == "PUT" and "/cuts/" in it.path for it in served))
    await_restore_point(regions.primary, regions.url)


def test_slow_transfers_are_not_cut_off(regions, primary, proxy):
    """The upload and the download take 35 s each, which is longer than a request may stall."""
    size = 7_000_000
    start_archiving(regions)
    proxy.bytes_per_second = size // 35
    with closing(connect(f"redis://{primary.addresses('redis')[0]}")) as redis:
        redis.set("large", os.urandom(size))
    primary.until("the value is uploaded", lambda: any(request.size >= size for request in proxy.served))
    await_restore_point(primary, regions.url)
    primary.stop("m0")
    triune(primary, "archive", "verify", regions.url)


def test_renewed_credentials_are_used_without_a_restart(regions, primary, proxy):
    file = primary.directory / "credentials"
    expired = []
    rejected = []

    def renew():
        endpoint = f"http://{proxy.target}"
        key = AssumeRoleProvider(sts_endpoint=endpoint, access_key=KEY, secret_key=SECRET, region=REGION).retrieve()
        file.write_text(
            f"[default]\naws_access_key_id = {key.access_key}\naws_secret_access_key = {key.secret_key}\n"
            f"aws_session_token = {key.session_token}\n"
        )
        return key.access_key

    def reject_expired(request):
        """MinIO responds like this, but its keys last at least 15 minutes."""
        if any(key in request.headers["Authorization"] for key in expired):
            rejected.append(request)
            raise Rejected(403, "InvalidAccessKeyId", "The Access Key Id you provided does not exist in our records.")

    del primary.env["AWS_ACCESS_KEY_ID"], primary.env["AWS_SECRET_ACCESS_KEY"]
    primary.env["AWS_SHARED_CREDENTIALS_FILE"] = file
    proxy.rule = reject_expired
    first = renew()
    start_archiving(regions)

    # An agent may truncate the file before it writes the new key.
    file.write_text("")
    expired.append(first)
    primary.until("the member has retried with the expired key", lambda: len(rejected) > 5)
    renew()
    await_restore_point(primary, regions.url)


def test_error_for_object_lock_names_the_setting_that_helps(regions, primary, proxy):
    def require_checksum(request):
        """AWS does this, and MinIO does not."""
        if request.kind == "PUT" and "x-amz-checksum-sha256" not in request.headers:
            message = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests"
            raise Rejected(400, "InvalidRequest", f"{message} with Object Lock parameters")

    proxy.rule = require_checksum
    primary.start(0, f"--archive={regions.url}")
    assert primary.processes["m0"].wait(TIMEOUT_SECONDS) != 0
    assert "AWS_CHECKSUM_ALGORITHM=sha256" in primary.log("m0")

    primary.env["AWS_CHECKSUM_ALGORITHM"] = "sha256"
    start_archiving(regions)


def test_url_overrides_the_region_and_the_endpoint(regions, primary, proxy):
    wrong = regions.proxies["command"]
    primary.env |= {"AWS_REGION": "wrong", "AWS_ENDPOINT_URL": wrong.endpoint, "AWS_ENDPOINT_URL_S3": wrong.endpoint}
    query = f"?region={REGION}&endpoint={proxy.endpoint}"
    backup = f"{regions.url}-backup{query}"
    regions.url += query
    start_archiving(regions)
    triune(primary, "backup", backup, f"--endpoints={primary.addresses('etcd')[0]}")
    triune(primary, "restore", backup, "--check")
    triune(primary, "restore", regions.url, f"--data-dir={primary.directory}/restored")
    assert not wrong.served
