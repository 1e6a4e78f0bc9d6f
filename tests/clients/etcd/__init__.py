"""Clients of the etcd API."""
