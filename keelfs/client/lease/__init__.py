"""Exclusive leases on directories: the client applies changes locally, and writes them back. Start with router.py.

A recall arrives in `HeldDirectories.recall` (held_directories.py).
"""
