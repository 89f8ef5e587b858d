"""Checkpoints, on the local disk or at a URL."""
