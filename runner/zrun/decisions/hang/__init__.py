"""Decides whether a job hangs or lags, and which rank is the cause."""
