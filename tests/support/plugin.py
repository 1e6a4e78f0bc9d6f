"""The command-line options, and the markers `case` and `isolated`."""

import inspect
from pathlib import Path

import pytest

from support import isolation

SUITES = "gate", "long"
# The arguments of `case` that an option of the same name overrides.
OVERRIDES = {
    "faults": "faults to inject",
    "data_groups": "data groups",
    "txns": "transactions to commit",
    "statements": "random SQL statements",
    "keys": "keys or elements",
    "jobs": "jobs in a backlog",
    "topics": "topics",
    "mib": "data volume or memory budget, in MiB",
    "minutes": "duration",
    "outage": "duration of an object store's outage, in seconds",
    "rate": "writes per second",
    "rounds": "repetitions of a measurement",
}


def pytest_addoption(parser):
    group = parser.getgroup("triune", "Triune (numbers override those in a test's id)")
    for name, meaning in OVERRIDES.items():
        group.addoption(f"--{name.replace('_', '-')}", type=int, metavar="N", help=meaning)
    group.addoption("--reference", action="store_true", help="run upstream suites and size tests on etcd or Redis")
    group.addoption("--upstream-args", default="", metavar="ARGS", help="more arguments for a Go or Tcl test suite")
    group.addoption("--screenshots", type=Path, metavar="DIR", help="save a screenshot of each page of the console")
    group.addoption("--release-archive", type=Path, metavar="FILE", help="deploy this instead of building one")


def pytest_generate_tests(metafunc):
    """Parametrizes a test with its `case` markers. Cases that the options make equal run once."""
    markers = list(metafunc.definition.iter_markers("case"))
    if not markers:
        return
    names = list(markers[0].kwargs)
    overrides = {name: value for name in OVERRIDES if (value := metafunc.config.getoption(name)) is not None}
    cases = {}
    for marker in reversed(markers):
        values = tuple(overrides.get(name, marker.kwargs[name]) for name in names)
        cases.setdefault(values, []).extend(getattr(pytest.mark, suite) for suite in marker.args)
    params = [pytest.param(*values, marks=marks, id=case_id(names, values)) for values, marks in cases.items()]
    # With this scope, a fixture that the tests of a module share can take the arguments too.
    metafunc.parametrize(names, params, scope="module")


def case_id(names, values):
    return "-".join(value if isinstance(value, str) else f"{name}{value}" for name, value in zip(names, values))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    for item in items:
        if not any(map(item.get_closest_marker, SUITES)):
            raise pytest.UsageError(f"{item.nodeid} would never run: mark it as `gate` or `long`")


def pytest_pyfunc_call(pyfuncitem):
    """The fixtures of an isolated test run outside, where they can download. Its arguments must be picklable."""
    marker = pyfuncitem.get_closest_marker("isolated")
    if not marker:
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.function).parameters}
    if status := isolation.call(marker.args, pyfuncitem.function, arguments):
        pytest.fail(f"the test's process exited with status {status}; see its stderr", pytrace=False)
    return True
