"""Gossip runs on the ordinary process grid."""

from fedsim.backends.processes.grid import ProcessGrid

PeerProcessGrid = ProcessGrid
