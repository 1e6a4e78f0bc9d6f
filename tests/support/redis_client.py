"""redis-py without its automatic retries."""

from redis import Redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from support.cluster import TIMEOUT_SECONDS


def connect(url):
    """A client that hides no error by a retry."""
    return Redis.from_url(url, retry=Retry(NoBackoff(), 0), socket_timeout=TIMEOUT_SECONDS)
