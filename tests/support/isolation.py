"""Calls a function in a new process, which can have its own namespaces, environment and signal handlers."""

import pickle
import subprocess
import sys
from functools import partial

from support import ROOT

# Wraps a command in a network namespace that has only the loopback device, so that every port is free.
PRIVATE_NETWORK = (
    *("unshare", "--map-root-user", "--net"),
    *("sh", "-c", 'export PATH="$PATH:/usr/sbin" && ip link set lo up && exec "$@"', "-"),
)


def call(wrapper, function, arguments):
    """Returns the exit status. `wrapper` is a command that runs its remaining arguments, or is empty."""
    request = pickle.dumps(sys.path) + pickle.dumps(partial(function, **arguments))
    command = [*wrapper, sys.executable, "-u", "-m", __name__]
    with subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT / "tests") as process:
        try:
            process.communicate(request)
        except KeyboardInterrupt:
            # `subprocess.run` would kill it before it has stopped its servers.
            process.terminate()
            raise
    return process.returncode


if __name__ == "__main__":
    sys.path = pickle.load(sys.stdin.buffer)
    pickle.load(sys.stdin.buffer)()
