"""Leads a restarted script back into its loops, protects its files on the way, and checks the first steps."""
