"""The path of a client's request through a node:

session_streams.py   receives the frames of all streams; attachments.py handles the first one
role.py              decides what is executed here, and what is forwarded
requests.py          executes each request, or defers it while it is blocked
changes.py           checks a change, and sends it to the log
queries.py           answers a read; one function for each kind
"""
