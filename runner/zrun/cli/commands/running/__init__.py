"""Commands that start, stop, resume and remove jobs."""
