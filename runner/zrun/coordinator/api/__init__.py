"""The coordinator's HTTP and WebSocket routes."""
