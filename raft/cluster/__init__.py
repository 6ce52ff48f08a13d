"""Runs one node of a cluster on an event loop. Each module imports only those below it:

replicator   the interface for the server; opens the files and connects the components
installer    the steps of installing a state image that touch the log
events       handles the node's events: applies entries, answers calls, tracks role and membership
driver       schedules the node's inputs, flushes, syncs and timers
calls        the calls that wait for an answer
"""
