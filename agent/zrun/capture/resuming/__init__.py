"""Leads a restarted script back into its loops, and protects its files on the way."""
