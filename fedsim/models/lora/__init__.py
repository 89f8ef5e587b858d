"""Federated fine-tuning with low-rank adapters (LoRA; Hu et al. 2022).

An adapted linear layer uses the weight W = W0 + s B A. The pretrained weight W0 is frozen, s is a constant scale, and
only the low-rank factors B and A are trained.

`config` holds the options and `methods` the federated variants. `layers` adds the adapters to a module with peft,
`factors` finds them in the model's flat vector, `client_ranks` gives each client its part, and `low_rank_products`
computes with them. Only `layers` and `low_rank_products` import torch at the top.
"""

from __future__ import annotations

from fedsim.models.lora.config import Lora, find_lora
