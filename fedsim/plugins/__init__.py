"""Plugins: find, import and hash user code, and send it to other machines."""
