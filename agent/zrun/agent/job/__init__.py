"""Carries out the node machine's actions for one job."""
