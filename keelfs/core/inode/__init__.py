"""Single inodes: creation, changes, removal, permissions and attributes."""
