"""Builds what the commands, the API and the dashboard show of a job."""
