"""Lets another process take over a live mount (docs/concepts/takeover.md). Start with holder.py and worker.py."""
