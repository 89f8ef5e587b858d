"""Gossip runs on the ordinary serial grid."""

from fedsim.backends.serial import SerialGrid

PeerSerialGrid = SerialGrid
