"""The asynchronous, buffered server."""
