"""The detached process that starts a job's coordinator and agents, and restarts them."""
