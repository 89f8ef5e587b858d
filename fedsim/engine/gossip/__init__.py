"""Decentralized (gossip) training: each client has its own model, and averages it with its neighbors' models."""
