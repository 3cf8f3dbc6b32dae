"""Takes one step of distributed training. Each task of `srun` runs this program, and migrates to its own guest."""

import os
import subprocess
from pathlib import Path

import torch
from lightning_fabric import Fabric

fabric = Fabric(accelerator="cpu", devices=2, strategy="ddp")
fabric.launch()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), lr=1))
subprocess.run(["homing", "move", str(os.getpid()), f"n{fabric.global_rank + 2}"], check=True)

# The gradients are 1 and 2, and DDP gives both ranks their mean.
fabric.backward(model(torch.tensor([fabric.global_rank + 1.0])).sum())
optimizer.step()

environment = type(fabric.strategy.cluster_environment).__name__
result = f"{environment}: rank {fabric.global_rank} of {fabric.world_size}, weight {model.weight.item()}\n"
Path(f"rank-{fabric.global_rank}").write_text(result)
fabric.barrier()
