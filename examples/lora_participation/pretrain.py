"""Write base.safetensors: `Net` after five epochs on MNIST, shrunk to 8x8 pixels. Run it in this folder."""

import numpy as np
import torch
from net import Net
from safetensors.torch import save_file
from torch.nn import functional

from fedsim.scenario import from_dict

scenario = {"name": "mnist", "rounds": 1, "data": {"dataset": "mnist", "clients": 1}, "model": {"name": "linear"}}
data = from_dict(scenario).load_data()
rows = data.rows(np.array([0]), np.arange(data.num_examples[0])[None])
x, y = torch.tensor(rows.x[0]), torch.tensor(rows.y[0])
x = functional.adaptive_avg_pool2d(x, 8)

torch.manual_seed(0)
net = Net()
optimizer = torch.optim.Adam(net.parameters(), lr=0.003)
for _ in range(5):
    for batch in torch.randperm(len(x)).split(128):
        optimizer.zero_grad()
        functional.cross_entropy(net(x[batch]), y[batch]).backward()
        optimizer.step()
save_file(net.state_dict(), "base.safetensors")
