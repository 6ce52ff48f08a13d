"""Runs one node of a cluster on an event loop. Each module imports only those below it:

replicator   what the server calls; opens the files and joins the parts
installer    the steps of installing a state image that touch the log
events       the node's events: applies entries, answers calls, follows role and membership
driver       when the node runs: inputs, flushes, syncs and timers
calls        the calls that wait for an answer
"""
