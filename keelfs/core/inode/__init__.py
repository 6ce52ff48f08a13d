"""What one inode says: its flags, ACLs, extended attributes, permissions, cost and parents. Nothing here needs a Context."""
