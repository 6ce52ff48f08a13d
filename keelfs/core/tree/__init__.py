"""Directories and trees: names, the trash, removal, clones."""
