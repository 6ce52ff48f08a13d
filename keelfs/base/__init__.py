"""Utilities for all layers: errors, logging, clocks and tasks. Nothing here depends on file system concepts."""
