"""Clients of the Redis protocol."""
