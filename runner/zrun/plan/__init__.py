"""`zrun plan`: estimates a job's memory, speed and checkpoint cost."""
