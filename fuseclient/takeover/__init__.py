"""Lets another process take over a live mount (docs/TAKEOVER.md). Start with holder.py and worker.py."""
