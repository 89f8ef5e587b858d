"""Encode new data as a run encoded its own."""
