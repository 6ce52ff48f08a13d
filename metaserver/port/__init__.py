"""The ports of a server: listening, TLS, limits on connections, and framing. serving/ and admin/ handle what arrives."""
