"""Files, locks, clocks and processes of the operating system."""
