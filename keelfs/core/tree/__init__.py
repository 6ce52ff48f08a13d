"""Changes of the file tree that several operations share: entries, creating and deleting inodes, the trash, clones."""
