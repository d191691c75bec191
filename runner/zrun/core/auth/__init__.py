"""Tokens and TLS settings for the connections to a coordinator."""
