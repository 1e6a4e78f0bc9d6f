"""Writes tests/fixtures/VERSION with the current build, as part of a release."""

import argparse
import sys

from operations import released_data
from support import isolation
from support.binary import triune_binary

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version")
    fixture = released_data.FIXTURES / parser.parse_args().version
    triune_binary("dev")
    sys.exit(isolation.call(isolation.PRIVATE_NETWORK, released_data.make, {"fixture": fixture}))
