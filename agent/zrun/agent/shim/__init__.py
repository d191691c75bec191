"""The process between the agent and torchrun, which owns the job's processes. It uses only the standard library."""
