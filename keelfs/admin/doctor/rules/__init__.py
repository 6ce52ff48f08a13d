"""Evaluates the facts. Rules are pure: they read no clock, file or network."""
