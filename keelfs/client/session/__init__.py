"""The session with the metadata service: requests, answers and reconnecting, but no file logic. Start with meta_client.py."""
