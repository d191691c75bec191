"""The messages between agents and the coordinator."""
