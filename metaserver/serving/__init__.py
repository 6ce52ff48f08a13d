"""The way of a client's request through the leader:

session_streams.py   takes the frames of all streams; attachments.py handles the first one
requests.py          checks each request, and sends a change to the log
queries.py           answers a read; one function for each kind
"""
