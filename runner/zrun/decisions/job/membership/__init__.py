"""Which nodes a job runs on: choosing them, noticing their loss, and replacing bad ones. Start with nodes.py."""
