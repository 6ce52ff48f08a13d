"""Volumes: making, moving, cloning, compacting and looking through them."""
