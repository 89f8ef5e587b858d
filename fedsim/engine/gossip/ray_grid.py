"""Gossip runs on the ordinary Ray grid."""

from fedsim.backends.ray.grid import RayGrid

RayPeerGrid = RayGrid
