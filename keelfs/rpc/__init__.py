"""Blocking clients of a cluster: calls to its admin port, the same calls through a mount, and the stream of its changes."""
