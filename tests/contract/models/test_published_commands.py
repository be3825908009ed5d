"""Published commands take the GPUs that they are published for, and their models fit."""

from __future__ import annotations

import pytest

from elastic_daemon.placement import minimum_ranks
from tests.contract.models.published_commands import PUBLISHED, Published
from tests.contract.models.published_sizes import GPUS, model_size, size_of

pytestmark = pytest.mark.contract

PASSING = [one for one in PUBLISHED if one.outcome().startswith("passes")]


@pytest.mark.parametrize("published", PASSING, ids=lambda one: f"{one.model} on {one.gpus}")
def test_a_published_command_fits_the_gpus_that_it_is_for(published: Published) -> None:
    sized, model = size_of(published), model_size(published.model_id)
    gpus = 1 if "servers" in published.gpus else int(published.gpus.split()[0])
    assert sized.ranks * sized.shards == gpus
    assert minimum_ranks(model.experts, sized.slots) <= sized.ranks - sized.losses
    whole = model.experts * model.layers * model.expert_bytes
    assert sized.weight_bytes * gpus >= whole + model.other_bytes * sized.ranks
    assert (sized.smallest_gpu or size_of(published, 0).smallest_gpu) in GPUS


def test_most_commands_that_are_published_pass() -> None:
    assert len(PASSING) >= 17
