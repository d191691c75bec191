"""The coordinator's side of each node: reports, orders, leases and checks."""
