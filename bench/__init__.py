"""Benchmarks that compare Triune with other servers. README.md lists them."""

import sys
from pathlib import Path

# The benchmarks start servers and install their peers with the code of the system tests.
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
