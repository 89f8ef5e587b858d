"""Operating system services: atomic files, signals, resource limits, the terminal and software versions."""
