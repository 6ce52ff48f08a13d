"""A node's copy of the state: how entries get into the log (writes.py) and are applied (applier.py), when a read is current
(read_barrier.py), and reports that need only the state, such as dumps. Nothing here knows sessions or streams.
"""
