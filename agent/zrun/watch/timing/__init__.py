"""Measures a rank's waits for data and for other ranks, for its time account."""
