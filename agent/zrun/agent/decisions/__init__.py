"""The node's decisions, as a pure state machine. Start with node.py."""
