"""The client's session with the metadata service: connections, requests, answers."""
