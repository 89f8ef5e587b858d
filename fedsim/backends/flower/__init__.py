"""The Flower backend: run fedsim's clients on Flower's engine, and run existing Flower apps on fedsim's engine."""
