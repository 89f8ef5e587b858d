"""Where clients run: in the driver process (serial), in worker processes, on Ray, or on Flower's runtime."""
