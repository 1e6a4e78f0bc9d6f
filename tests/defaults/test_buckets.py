"""Nothing stands in silently for a bucket's listing or for its credentials. The binary needs the feature s3."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from defaults.helpers import triune
from support import HOST

pytestmark = pytest.mark.long


class TruncatingBucket(BaseHTTPRequestHandler):
    def do_GET(self):
        body = b"<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>"
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def test_a_listing_that_cannot_be_continued_is_an_error(cluster):
    with ThreadingHTTPServer((HOST, 0), TruncatingBucket) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"s3://bucket/path?endpoint=http://{HOST}:{server.server_port}"
        result = triune(cluster, "archive", "list", url, env={"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"})
        server.shutdown()
    assert result.returncode != 0
    assert "truncated a listing" in result.stderr


@pytest.mark.parametrize("profile", ["missing", "sso", "assumed"])
def test_an_aws_profile_that_cannot_be_used_is_an_error(cluster, tmp_path, ports, profile):
    config = tmp_path / "config"
    config.write_text("[profile sso]\nsso_session = a\n[profile assumed]\nrole_arn = a\nsource_profile = sso\n")
    closed = f"http://{HOST}:{next(ports)}"
    env = {"AWS_PROFILE": profile, "AWS_CONFIG_FILE": config, "AWS_METADATA_ENDPOINT": closed, "HOME": tmp_path}
    result = triune(cluster, "archive", "list", f"s3://bucket/path?endpoint={closed}", env=env)
    assert result.returncode != 0
    assert profile in result.stderr
