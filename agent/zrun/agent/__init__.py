"""The node agent: it starts a job's ranks, watches them, and reports to the coordinator."""
