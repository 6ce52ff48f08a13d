"""Exclusive leases on directories: the client applies changes locally, and writes them back. Start with router.py."""
