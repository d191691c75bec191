"""Makes text fit to show or store: formatted, bounded and free of secrets."""
