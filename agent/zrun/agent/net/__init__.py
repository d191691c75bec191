"""The agent's connections to the coordinator and to other agents."""
