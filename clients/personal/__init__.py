"""Runs a personalization method on the clients: private parameters, per-client state and local training."""
