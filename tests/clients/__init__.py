"""Compatibility with unmodified clients, frameworks and upstream test suites."""
