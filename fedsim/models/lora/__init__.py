"""Low-rank adapters (LoRA; Hu et al. 2022): a linear layer computes with W = W0 + s B A, and only B and A train.

`config` holds the options and `methods` the federated variants. `layers` adds the adapters to a module with peft,
`factors` finds them in the model's vector, and `products` computes with them.
Only `layers` and `products` import torch.
"""

from __future__ import annotations

from fedsim.models.lora.config import Lora, find_lora

__all__ = ["Lora", "find_lora"]
