"""WebDAV, by the library WsgiDAV. Start at app.py."""
