"""The backends that run client training: the main process (serial), worker processes, Ray, or Flower's runtime."""
