"""An HTTP proxy in front of an S3 server, which records requests and can hold, reject or throttle them."""

import threading
import time
from collections import namedtuple
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

from support import HOST
from support.cluster import background

# `kind` is the method, or LIST. The times are monotonic.
Request = namedtuple("Request", "kind path query headers size received_at connected_at")
CHUNK_BYTES = 1 << 14


class Rejected(Exception):
    """Makes the proxy respond with an S3 error."""

    def __init__(self, status, code, message):
        self.status = status
        self.body = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()


class BucketProxy(ThreadingHTTPServer):
    """A test injects faults through these attributes:

    rule              is called with each `Request` before it is forwarded. It may block, or raise `Rejected`
    is_down           closes the connection of each request
    bytes_per_second  limits each connection

    `served` has the requests that the server has executed. It executes a held one even if the client is gone by then.
    """

    request_queue_size = 128

    def __init__(self, target):
        super().__init__((HOST, 0), Handler)
        self.target = target
        self.endpoint = f"http://{HOST}:{self.server_port}"
        self.rule = lambda request: None
        self.is_down = False
        self.bytes_per_second = None
        self.served = []
        self.closed = threading.Event()

    def __enter__(self):
        background(self.serve_forever, 0.05)
        return self

    def __exit__(self, *_):
        self.closed.set()
        self.shutdown()
        self.server_close()

    def never_respond(self):
        """For a rule: discards the request, and leaves its connection open."""
        self.closed.wait()
        raise ConnectionAbortedError


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        self.connected_at = time.monotonic()
        with suppress(OSError, HTTPException):
            super().handle()

    def relay(self):
        size = int(self.headers.get("Content-Length", 0))
        body = b"".join(self.rfile.read(end - start) for start, end in self.paced_chunks(size))
        if len(body) < size:
            raise ConnectionAbortedError
        url = urlsplit(self.path)
        kind = "LIST" if "list-type=" in url.query else self.command
        request = Request(kind, url.path, url.query, self.headers, size, time.monotonic(), self.connected_at)
        try:
            self.server.rule(request)
        except Rejected as error:
            self.respond(error.status, [("Content-Type", "application/xml")], error.body)
            return
        if self.server.is_down:
            raise ConnectionAbortedError
        # The header Host stays as it is, because the signature covers it.
        with closing(HTTPConnection(self.server.target)) as upstream:
            upstream.request(self.command, self.path, body or None, dict(self.headers))
            response = upstream.getresponse()
            content = response.read()
        self.server.served.append(request)
        self.respond(response.status, response.getheaders(), content)

    do_DELETE = do_GET = do_HEAD = do_PUT = relay

    def respond(self, status, headers, body):
        headers = {name.lower(): value for name, value in headers}
        headers.pop("transfer-encoding", None)
        headers.setdefault("content-length", len(body))
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            for start, end in self.paced_chunks(len(body)):
                self.wfile.write(body[start:end])

    def paced_chunks(self, size):
        for start in range(0, size, CHUNK_BYTES):
            end = min(start + CHUNK_BYTES, size)
            if rate := self.server.bytes_per_second:
                time.sleep((end - start) / rate)
            yield start, end
