"""Records each collective of a rank, so that a hang can be traced to the rank that others wait for."""
