"""The leader's tables of sessions and streams: what each has open, cached, locked and reserved, and its share of the time.

serving/ handles the requests that use them.
"""
