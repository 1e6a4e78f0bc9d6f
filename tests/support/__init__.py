"""Code shared by the tests, the benchmarks and `scripts/install`."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HOST = "127.0.0.1"


def effort(daily, thorough):
    """The length of a random search in a long test. TRIUNE_THOROUGH=1 selects the second."""
    return thorough if os.getenv("TRIUNE_THOROUGH") == "1" else daily
