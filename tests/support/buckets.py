"""Real S3 servers for the tests."""

import io
import os
from contextlib import suppress
from subprocess import run

from minio import Minio
from minio.error import MinioException
from urllib3.exceptions import HTTPError

from support import HOST

BUCKET, REGION = "records", "local"
KEY, SECRET = "GK" + "5ca1ab1e" * 3, "c0ffee42" * 8


class Server:
    """MinIO, Garage, SeaweedFS or rclone, with one bucket."""

    def __init__(self, cluster, kind):
        self.cluster, self.kind, self.directory = cluster, kind, cluster.directory / kind
        self.address, self.other_address = (f"{HOST}:{next(cluster.free_ports)}" for _ in range(2))
        self.client = Minio(self.address, access_key=KEY, secret_key=SECRET, secure=False, region=REGION)
        ports = (
            "master.port",
            "master.port.grpc",
            "volume.port",
            "volume.port.grpc",
            "filer.port",
            "filer.port.grpc",
            "s3.port.grpc",
        )
        self.seaweed_flags = [f"-{name}={next(cluster.free_ports)}" for name in ports]
        self.seaweed_flags += [
            "-s3.port.iceberg=0",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=100",
            "-master.telemetry=false",
        ]
        self.directory.mkdir()
        (self.directory / "garage.toml").write_text(f"""
            metadata_dir = "{self.directory}/meta"
            data_dir = "{self.directory}/data"
            replication_factor = 1
            compression_level = "none"
            rpc_bind_addr = "{self.other_address}"
            rpc_public_addr = "{self.other_address}"
            rpc_secret = "{"0" * 64}"
            s3_api = {{ s3_region = "{REGION}", api_bind_addr = "{self.address}" }}""")

    def create(self):
        self.start()
        if self.kind != "garage":
            return self.cluster.until("the bucket exists", lambda: self.tries(self.client.make_bucket, BUCKET))
        self.cluster.until("Garage runs", lambda: self.garage("status", check=False))
        self.garage("layout", "assign", "-z", "z", "-c", "100G", self.garage("node", "id", "-q")[:16])
        self.garage("layout", "apply", "--version", "1")
        self.garage("key", "import", "--yes", KEY, SECRET)
        self.garage("bucket", "create", BUCKET)
        self.garage("bucket", "allow", "--read", "--write", BUCKET, "--key", KEY)

    def start(self, wrapper=()):
        host, port = self.address.split(":")
        (self.directory / "data").mkdir(exist_ok=True)
        commands = {
            "minio": [
                "minio",
                "server",
                "--address",
                self.address,
                "--certs-dir",
                self.directory / "certs",
                self.directory / "data",
            ],
            "garage": ["garage", "-c", self.directory / "garage.toml", "server"],
            "seaweedfs": [
                "weed",
                "server",
                f"-dir={self.directory}/data",
                f"-ip={host}",
                "-s3",
                f"-s3.port={port}",
                *self.seaweed_flags,
            ],
            "rclone": [
                "rclone",
                "serve",
                "s3",
                "--addr",
                self.address,
                "--auth-key",
                f"{KEY},{SECRET}",
                self.directory / "data",
            ],
        }
        env = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_REGION": REGION, "RUST_LOG": "warn"}
        env |= {
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
        }
        self.cluster.spawn("bucket", [*wrapper, *commands[self.kind]], env=os.environ | env)

    def restart(self, wrapper=()):
        self.cluster.stop("bucket")
        self.start(wrapper)
        self.cluster.until("the bucket responds", lambda: self.tries(self.keys))

    def garage(self, *words, check=True):
        return run(
            ["garage", "-c", self.directory / "garage.toml", *words], capture_output=True, text=True, check=check
        ).stdout

    def tries(self, function, *arguments):
        with suppress(HTTPError, MinioException):
            function(*arguments)
            return True

    def keys(self):
        """Lists the objects with records, without the groups' tokens and ballasts."""
        keys = (found.object_name for found in self.client.list_objects(BUCKET, recursive=True))
        return sorted(key for key in keys if "/tiered/" in key)

    def put(self, key, content):
        self.client.put_object(BUCKET, key, io.BytesIO(content), len(content))
