"""The session with the metadata service: requests, answers and reconnecting. It knows no files. Start with meta_client.py."""
