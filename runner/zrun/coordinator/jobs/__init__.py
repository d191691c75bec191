"""What the coordinator keeps of each job: its record, series, views and files."""
