"""The S3 protocol. Start at app.py."""
