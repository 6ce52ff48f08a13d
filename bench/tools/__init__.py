"""Everyday tools such as tar, rsync and git, with distant servers. Start with workloads.py."""
