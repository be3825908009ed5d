"""A stand-in for a MoE layer."""

import torch


class FakeLayer(torch.nn.Module):
    """A layer in which every parameter moves with an expert."""

    def get_expert_weights(self) -> list[torch.Tensor]:
        return [part.view(len(part), -1) for part in self.parameters()]
