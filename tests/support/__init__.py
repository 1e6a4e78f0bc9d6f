"""Code shared by the tests, the benchmarks and `scripts/install`."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HOST = "127.0.0.1"
