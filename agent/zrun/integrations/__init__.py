"""Hooks for torch and other libraries, and exact resume for the frameworks."""
