"""What tells a Training of its steps, besides Session: the optimizer hooks, or a framework's adapter."""
