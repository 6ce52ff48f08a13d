"""The metadata cache of a mount, and its invalidation."""
