"""Exclusive leases on directories, as the leader sees them (docs/concepts/leases.md).
Mounts use footprint.py and records.py, too."""
