"""Loader, the order of samples, and the seeds that make a batch reproducible."""
