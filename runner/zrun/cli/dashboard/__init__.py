"""Serves the dashboard for run directories that have no coordinator."""
