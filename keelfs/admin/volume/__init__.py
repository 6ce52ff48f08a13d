"""Volumes: creating, cloning and compacting them, and their trash."""
