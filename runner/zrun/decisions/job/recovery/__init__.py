"""From a fault to a restart or a failure. faults.py opens the incident, and restart_policy.py decides."""
