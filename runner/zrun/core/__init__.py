"""What every process shares: errors, the environment, the host, storage and the hook table."""
