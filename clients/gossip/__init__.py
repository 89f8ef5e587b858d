"""Gossip clients, which keep their own models and average them with their neighbors' models."""
