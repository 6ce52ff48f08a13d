"""Mirrors as the commands make and fill them."""
