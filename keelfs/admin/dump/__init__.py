"""Dumps: a volume's metadata as a file, and a new volume from such a file."""
