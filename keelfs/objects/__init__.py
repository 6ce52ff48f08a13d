"""Object stores and the object format, for mounts, garbage collection, fsck and backups."""
