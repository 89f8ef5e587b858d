"""Tests that no default leaks the test set."""
