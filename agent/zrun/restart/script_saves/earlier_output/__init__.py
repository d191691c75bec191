"""Gets a restart past a set-up that refuses the output of the job's earlier attempts. Start with retries.py."""
