"""Clustered strategies, which keep several server models and assign each client to one of them."""
