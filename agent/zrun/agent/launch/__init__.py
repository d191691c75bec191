"""Prepares and starts an attempt's ranks, and the checks that precede them."""
