"""Nodes and clusters as the commands set them up, watch them and stop them."""
