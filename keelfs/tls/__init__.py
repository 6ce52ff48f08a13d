"""A cluster's certificates, and the TLS contexts that use them."""
