"""Checks for the features of a strategy: clusters, drift corrections and differential privacy."""
