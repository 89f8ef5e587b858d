"""The Flower backend: run fedsim's nodes on Flower's engine, and run existing Flower apps on fedsim's engine."""
