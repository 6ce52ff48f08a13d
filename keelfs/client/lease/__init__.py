"""Directories that this mount holds exclusively: it carries out changes itself and sends them behind."""
