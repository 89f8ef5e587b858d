"""Differential privacy: clipping of client updates, noise on their sum, and privacy accounting."""
