"""A node's copy of the state. Nothing here knows sessions or streams.

This package proposes log entries (writes.py), applies them (applier.py), and decides when the state is current enough for a
read (read_barrier.py). It also has the reports that need only the state, such as dumps.
"""
