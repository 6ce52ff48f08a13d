"""Dumps: exporting a volume's metadata to a file, and creating a new volume from such a file."""
