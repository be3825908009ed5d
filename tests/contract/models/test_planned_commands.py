"""The commands that `plan` prints pass the daemon's checks, as far as those run with vLLM's CPU build.

`make test-cuda-build STAGES=configure` runs all of `build_deployment` on them.
"""

from types import SimpleNamespace

import pytest
from vllm.config import CUDAGraphMode
from vllm.transformers_utils.config import get_config, get_hf_text_config

from elastic_daemon.controller.placement import evenly_shared, survivable_losses
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.config.accept_or_refuse import _validate_flags, resolve_expert_slots
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from elastic_daemon.vllm_compat.config.tensor_parallel import check_tp_config
from tests.contract.models.planned_commands import planned_command
from tests.contract.models.published_models import MODELS
from tests.support.plans import DISTINCT_MODELS, LAYOUTS, plan_json

pytestmark = [pytest.mark.contract, pytest.mark.long]


def gpu_config(architecture, shards):
    return SimpleNamespace(
        model_config=SimpleNamespace(architecture=architecture, using_transformers_backend=lambda: False),
        parallel_config=SimpleNamespace(tensor_parallel_size=shards),
        device_config=SimpleNamespace(device_type="cuda"),
        compilation_config=SimpleNamespace(cudagraph_mode=CUDAGraphMode.FULL_DECODE_ONLY),
        **dict.fromkeys(("lora_config", "kv_transfer_config", "speculative_config")),
    )


@pytest.mark.parametrize("name", DISTINCT_MODELS)
def test_daemon_accepts_what_plan_prints_and_refuses_what_plan_refuses(tmp_path, name):
    directory = MODELS[name].write(tmp_path / name)
    hf_config = get_config(directory, trust_remote_code=False)
    commands = list(filter(None, (planned_command(name, directory, layout) for layout in LAYOUTS)))
    assert len(commands) >= 3
    for command, refusal in commands:
        settings = command.settings(tmp_path)
        ranks, args = settings.data_parallel_size, parse_vllm_flags(settings.vllm_flags)
        _validate_flags(args, ranks, "cuda")
        assert args.max_model_len <= get_hf_text_config(hf_config).max_position_embeddings
        config = gpu_config(hf_config.architectures[0], args.tensor_parallel_size)
        if refusal:
            with pytest.raises(ConfigError, match="--experimental"):
                check_tp_config(config, ranks, experimental=settings.experimental)
            continue
        check_tp_config(config, ranks, experimental=settings.experimental)
        plan = plan_json(directory, command.gpus)
        experts = plan["model"]["experts"]
        slots = evenly_shared(
            resolve_expert_slots(experts, ranks, settings.losses_to_survive, 0), args.tensor_parallel_size
        )
        settings.check_autoscale_slots(experts, slots)
        assert survivable_losses(experts, ranks, slots) >= plan["recommended_survive_losses"]
