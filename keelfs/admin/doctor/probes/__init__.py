"""Gathers the facts. Everything that may block is here, under a time limit."""
