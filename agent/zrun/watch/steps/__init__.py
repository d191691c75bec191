"""What tells a Training of its steps, besides Session: the optimizer hooks, a framework's adapter, and the reads."""
