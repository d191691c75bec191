"""Sets up a rank's process, or a standby's, so that the script finds it as under its launcher."""
