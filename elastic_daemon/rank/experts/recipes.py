"""Experts whose slots have the bytes of the checkpoint, at most in another order: a repair needs no loader for them.

vLLM's loaders read in one thread, and their Python alone takes longer than the bytes would. But many kernels take
weights as they are published, or with their rows shuffled. A rank finds that out while it starts, and knows no names
of formats. For each kind of layer it gives the loaders random bits in place of an expert, and looks where each block of
them ends up. Real weights would prove less: a kernel that raises tiny scales, say, changes few experts. The recipe has
to hold for zeros, too, and in each layer for an expert that the rank has loaded.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import structlog
import torch

from elastic_daemon.host.expert_copies import Weights
from elastic_daemon.host.expert_sums import WORD_BYTES, as_bytes
from elastic_daemon.rank.experts.checkpoint import Role, Stored
from elastic_daemon.rank.experts.expert_slots import ExpertSlots, SlotContent

log = structlog.get_logger(__name__)

BLOCK_BYTES = 128
"""What stays together. No tensor may have less: a few random numbers prove nothing."""


@dataclass(frozen=True)
class Recipe:
    """`blocks`: for each parameter of a slot, which of the tensors of `roles` it has, counted through all of these."""

    roles: tuple[Role, ...]
    blocks: Mapping[str, torch.Tensor]

    def fill(self, slots: ExpertSlots, stored: Mapping[SlotContent, Stored]) -> None:
        for content, own in stored.items():
            self._write(slots.row(content.layer, content.slot), own)

    def _write(self, slot: Weights, stored: Stored) -> None:
        source = _joined(stored[role] for role in self.roles)
        for name, blocks in self.blocks.items():
            torch.index_select(source, 0, blocks, out=_blocks(slot[name]))

    def gives(self, slot: Weights, stored: Stored) -> bool:
        made = {name: torch.empty_like(as_bytes(weights)) for name, weights in slot.items()}
        self._write(made, stored)
        return all(torch.equal(made[name], as_bytes(weights)) for name, weights in slot.items())


def _blocks(tensor: torch.Tensor) -> torch.Tensor:
    return as_bytes(tensor).view(torch.int64).view(-1, BLOCK_BYTES // WORD_BYTES)


def _joined(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    return torch.cat([_blocks(tensor) for tensor in tensors])


def proven_recipes(slots: ExpertSlots, samples: Iterable[tuple[SlotContent, Stored]]) -> dict[int, Recipe]:
    """Of the layers that have one. `samples`: what a slot of each has. Needs the current vLLM config to be set."""
    learnt: dict[object, Recipe | None] = {}
    recipes = {}
    for content, stored in samples:
        slot = slots.row(content.layer, content.slot)
        if _may_be_shuffled(slot, stored):
            if (kind := (slots.kind(content.layer), *stored)) not in learnt:
                learnt[kind] = _learn(slots, content, stored)
            if (recipe := learnt[kind]) is not None and recipe.gives(slot, stored):
                recipes[content.layer] = recipe
    return recipes


def _may_be_shuffled(slot: Weights, stored: Stored) -> bool:
    """Loaders that compute with weights get no random bits, which may be indices to them."""
    tensors = [*slot.values(), *stored.values()]
    if not stored or not all(it.is_contiguous() and it.nbytes and it.nbytes % BLOCK_BYTES == 0 for it in tensors):
        return False
    held, source = _joined(slot.values()), _joined(stored.values())
    return len(held) == len(source) and torch.equal(held.sum(0), source.sum(0))


def _learn(slots: ExpertSlots, content: SlotContent, like: Stored) -> Recipe | None:
    generator = torch.Generator(slots.device).manual_seed(0)  # of its own: others may rely on the common one
    random = {role: torch.empty_like(stored).random_(generator=generator) for role, stored in like.items()}
    zeros = {role: torch.zeros_like(stored) for role, stored in like.items()}
    try:
        from_random, from_zeros = (slots.loaded_from(content, stored) for stored in (random, zeros))
    except (AssertionError, ValueError, RuntimeError) as error:  # so they do look at the numbers
        log.debug("loaders_judge_weights", layer=content.layer, error=str(error))
        return None
    first_words, order = _joined(random.values())[:, 0].contiguous().sort()
    blocks = {
        name: order[torch.searchsorted(first_words[:-1], _blocks(weights)[:, 0].contiguous())]
        for name, weights in from_random.items()
    }
    recipe = Recipe(tuple(like), blocks)
    return recipe if recipe.gives(from_random, random) and recipe.gives(from_zeros, zeros) else None
