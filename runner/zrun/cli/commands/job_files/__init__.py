"""Commands that write, check, estimate or rehearse a job."""
