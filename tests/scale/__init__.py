"""Latency and resource usage with large data sets."""
