"""Flower's built-in strategies, which `strategy: {name: stock}` selects."""
