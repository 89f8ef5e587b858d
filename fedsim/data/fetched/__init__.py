"""Datasets that `fedsim data get` downloads, one file each. `fedsim.data.sources` says where they come from."""
