"""Config classes of the datasets that `fedsim data get` downloads. Their addresses are in `fedsim.data.sources`."""
