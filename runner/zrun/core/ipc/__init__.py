"""The shared memory and messages between a rank, its shim and its agent. None of it outlives a job."""
