"""The way of a client's request through a node:

session_streams.py   takes the frames of all streams; attachments.py handles the first one
role.py              decides what is executed here, and what is forwarded
requests.py          has each request wait until nothing is in its way
changes.py           checks a change, and sends it to the log
queries.py           answers a read; one function for each kind
"""
