"""Watches the accelerator from a thread, and aborts communicators that are stuck."""
