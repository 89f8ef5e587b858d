"""The `processes` backend, which trains clients in worker processes on this machine."""
