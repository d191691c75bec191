"""How ranks and agents describe what went wrong: failures and their codes, resume risks and leaks."""
