"""Relations to other clusters: mirrors, and ownership of the data."""
