"""Mounts on this machine: fstab, records, unmounting."""
