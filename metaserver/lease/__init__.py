"""Exclusive leases on directories, as the leader sees them (docs/LEASES.md). Mounts use footprint.py and records.py, too."""
