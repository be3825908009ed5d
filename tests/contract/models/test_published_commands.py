"""Published commands use the number of GPUs that they are published for, and their models fit."""

import pytest

from elastic_daemon.controller.placement import minimum_ranks
from tests.contract.models.published_commands import PUBLISHED, Published
from tests.contract.models.published_sizes import GPUS, model_size, size_of

pytestmark = pytest.mark.contract

PASSING = [command for command in PUBLISHED if command.outcome().startswith("passes")]


@pytest.mark.parametrize("published", PASSING, ids=lambda command: f"{command.model} on {command.gpus}")
def test_published_command_fits_its_gpus(published: Published) -> None:
    sized, model = size_of(published), model_size(published.model_id)
    gpus = 1 if "servers" in published.gpus else int(published.gpus.split()[0])
    assert sized.ranks * sized.shards == gpus
    assert minimum_ranks(model.experts, sized.slots) <= sized.ranks - sized.losses
    expert_bytes = model.experts * model.layers * model.expert_bytes
    assert sized.weight_bytes * gpus >= expert_bytes + model.other_bytes * sized.ranks
    assert (sized.smallest_gpu or size_of(published, 0).smallest_gpu) in GPUS


def test_most_published_commands_pass() -> None:
    assert len(PASSING) >= 17
