"""The leader's tables of sessions and streams: open files, watches, locks, quota reservations, and shares of its time.

serving/ handles the requests that use these tables.
"""
