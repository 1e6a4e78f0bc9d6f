"""Helpers for writing fixtures."""

from contextlib import ExitStack, contextmanager


@contextmanager
def exit_stack(request):
    """An `ExitStack` that exits with an exception if a test failed meanwhile, so that a cluster keeps its logs.

    pytest itself does not raise a test's failure in its fixtures.
    """
    failures = request.session.testsfailed
    with ExitStack() as stack:
        yield stack
        if request.session.testsfailed > failures:
            stack.__exit__(AssertionError, AssertionError("a test failed"), None)


def selected_params(request):
    """The parameters of each selected test that uses this fixture, so that the fixture can run them concurrently."""
    return [item.callspec.params for item in request.session.items if request.fixturename in item.fixturenames]
