"""Clients that authenticate with OpenID Connect."""
