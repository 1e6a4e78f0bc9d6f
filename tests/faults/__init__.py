"""Consistency and availability under fault injection."""
