"""The WebDAV protocol, built on WsgiDAV. Start at app.py."""
