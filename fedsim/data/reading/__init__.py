"""Readers for the user's data: files, tables, arrays and their targets."""
