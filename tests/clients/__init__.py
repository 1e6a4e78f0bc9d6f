"""Compatibility with stock clients, frameworks and upstream test suites."""
