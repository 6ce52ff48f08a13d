"""Cluster-wide parts of the state: its format, forks, mirrors, and which cluster owns the data."""
