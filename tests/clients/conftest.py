import shlex

import pytest


@pytest.fixture
def upstream_args(pytestconfig):
    return shlex.split(pytestconfig.getoption("upstream_args"))
