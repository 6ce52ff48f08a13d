"""Dumps and backups of the metadata."""
