"""The properties of one inode: flags, ACLs, extended attributes, permissions, cost and parents. None needs a Context."""
