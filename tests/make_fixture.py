"""Writes the parts of tests/fixtures/VERSION that are missing, as part of a release. TRIUNE names the binary."""

import argparse
import sys

from operations import killed_members, released_data
from support import isolation
from support.binary import triune_binary
from support.cluster import free_ports
from support.postgres import Postgres


def make(function, fixture, **arguments):
    if fixture.exists():
        return
    if status := isolation.call(isolation.PRIVATE_NETWORK, function, {"fixture": fixture, **arguments}):
        sys.exit(status)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version")
    fixture = released_data.FIXTURES / parser.parse_args().version
    triune_binary("dev")
    make(released_data.make, fixture)
    ports = free_ports()
    with Postgres([next(ports)], killed_members.POSTGRES_SETTINGS) as postgres:
        make(killed_members.make, fixture / "killed", url=killed_members.socket_url(postgres))
