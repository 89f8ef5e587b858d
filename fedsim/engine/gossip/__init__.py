"""Decentralized training: the models stay on the nodes, and the hosts exchange them directly."""
