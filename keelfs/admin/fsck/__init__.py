"""Checking and repairing a volume: docs/operations/fsck.md."""
