"""The way of a client's request through the leader, from its frame to its answer."""
