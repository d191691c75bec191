"""Finds that a job is slow: it waits for data, is blocked by saves, or has lost speed. Start with watch.py.

The detectors read *time accounts*: each rank's running totals of where its time has gone, such as waits for data and
saves. They return *findings*, which warn the user and decide nothing.
"""
