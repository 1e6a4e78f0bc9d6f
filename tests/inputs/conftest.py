import pytest

from defaults.helpers import start_one


@pytest.fixture
def member(new_cluster):
    """A running cluster of one member."""
    return start_one(new_cluster)
