"""The statuses in the support matrix are those that the daemon's `--experimental` gate enforces on GPUs."""

from itertools import combinations
from types import SimpleNamespace

import pytest
from vllm.config import CUDAGraphMode, KVTransferConfig
from vllm.distributed import nixl_utils

from bench.gpu.formats.checkpoints import FORMATS
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.vllm_compat.config import speculative as speculation
from elastic_daemon.vllm_compat.config import tensor_parallel
from elastic_daemon.vllm_compat.config.accept_or_refuse import TESTED_QUANT_FORMATS, _untested_quantization
from elastic_daemon.vllm_compat.kv_transfer import connectors
from elastic_daemon.vllm_compat.versions import V0_36, check_version
from scripts.support_matrix_doc import STATUSES, load_rows
from tests.contract.models.families import FAMILIES, ON_GPU
from tests.contract.models.multimodal_prompts import READERS

pytestmark = pytest.mark.contract

ROWS = load_rows()
ALL_ROWS = [row for rows in ROWS.values() for row in rows]
OPTION_ROWS = [row for row in ALL_ROWS if row.options and not row.method]
OPTIONS = sorted({option for row in OPTION_ROWS for option in row.options})


@pytest.fixture
def select_version(monkeypatch):
    """Make the gate see the GPU's vLLM, and the build of torch that a row's options name."""
    monkeypatch.setattr(nixl_utils, "NixlWrapper", object)

    def select(options):
        monkeypatch.setattr("vllm.__version__", V0_36)
        monkeypatch.setattr("torch.version.hip", "7.2" if "rocm" in options else None)

    return select


def run_gate(options, architecture, *, experimental, transformers_backend=False):
    """Run the daemon's checks on a GPU configuration with these options."""
    role = "kv_producer" if "nixl-prefill" in options else "kv_consumer"
    nixl = KVTransferConfig(kv_connector="NixlConnector", kv_role=role) if "nixl-decode" in options else None
    speculative = SimpleNamespace(
        method="ngram",
        rejection_sample_method="standard",
        enable_adaptive_verification=False,
        draft_enable_eplb=True,
        num_speculative_tokens_per_batch_size=None,
    )
    args = SimpleNamespace(
        tensor_parallel_size=2 if "tp" in options else 1,
        enable_lora="lora" in options,
        speculative_config=speculative if "speculative" in options else None,
        kv_offloading_size=1 if "offload" in options else None,
        kv_offloading_backend="native",
        kv_transfer_config=nixl,
    )
    graphs = CUDAGraphMode.FULL_AND_PIECEWISE if "piecewise-graphs" in options else CUDAGraphMode.FULL_DECODE_ONLY
    config = SimpleNamespace(
        parallel_config=args,
        lora_config=args.enable_lora or None,
        speculative_config=args.speculative_config,
        kv_transfer_config=nixl or args.kv_offloading_size,
        compilation_config=SimpleNamespace(cudagraph_mode=graphs),
        device_config=SimpleNamespace(device_type="cuda"),
        model_config=SimpleNamespace(
            architecture=architecture,
            architectures=[architecture],
            is_hybrid=False,
            using_transformers_backend=lambda: transformers_backend,
        ),
    )
    ranks = 2 if "several-ranks" in options else 1
    if "kv-pool" in options:
        SettingsSources({"device": "cuda", "kv_pool_size": 1, "experimental": experimental}, environ={}).load()
    check_version("cuda")
    connectors.adjust_kv_transfer_args(args, "cuda", experimental=experimental)
    speculation.check_speculative_config(config, ranks, experimental=experimental)
    tensor_parallel.check_tp_config(config, ranks, experimental=experimental)


def gate_status(options, architecture="Qwen3MoeForCausalLM", **model):
    for status, experimental in (("accepted", False), ("experimental", True)):
        try:
            run_gate(options, architecture, experimental=experimental, **model)
        except ConfigError:
            continue
        return status
    return "refused"


def test_every_restricted_row_is_checked_against_the_gate():
    restricted = [row for row in ALL_ROWS if row.status != "accepted"]
    assert restricted
    assert [row.title for row in restricted if not (row.options or row.method or row.architecture)] == []


def test_every_combination_of_options_has_the_status_of_its_most_restricted_row(select_version):
    """This also finds a restriction in the gate that has no row."""
    mismatches = {}
    for options in (set(chosen) for size in range(len(OPTIONS) + 1) for chosen in combinations(OPTIONS, size)):
        select_version(options)
        statuses = [row.status for row in OPTION_ROWS if options >= set(row.options)]
        documented = max(statuses, key=STATUSES.index, default="accepted")
        if (actual := gate_status(options)) != documented:
            mismatches[" ".join(sorted(options))] = documented, actual
    assert mismatches == {}


@pytest.mark.parametrize("row", [row for row in ALL_ROWS if row.architecture], ids=lambda row: row.title)
def test_tensor_parallelism_of_each_architecture(row, select_version):
    select_version(())
    # vLLM runs some architectures with its Transformers backend, depending on the version.
    statuses = {
        gate_status({"tp", "several-ranks"}, row.architecture, transformers_backend=backend)
        for backend in (False, True)
    }
    assert ("accepted" not in statuses) == (row.tensor_parallel == "experimental")


@pytest.mark.parametrize("row", [row for row in ROWS["formats"] if row.method], ids=lambda row: row.title)
def test_status_of_each_weight_format(row, select_version):
    select_version(row.options)
    stored = SimpleNamespace(quantization_config=None if "online" in row.options else {"quant_method": row.method})
    config = SimpleNamespace(model_config=SimpleNamespace(quantization=row.method, model_arch_config=stored))
    try:
        status = "experimental" if _untested_quantization(config, "cuda") else "accepted"
    except ConfigError:
        status = "refused"
    assert status == row.status
    with pytest.raises(ConfigError):
        _untested_quantization(config, "cpu")
    assert row.cells[0] == "refused"


def test_all_weight_formats_are_listed():
    accepted = [row for row in ROWS["formats"] if row.status == "accepted"]
    assert {row.method for row in accepted if row.method} == TESTED_QUANT_FORMATS
    assert {name for row in accepted for name in row.checkpoints} == FORMATS.keys()


def test_model_families_match_the_tests():
    rows = {row.architecture: row for row in ROWS["families"]}
    assert rows.keys() >= {reader.architecture for reader in READERS.values()}
    for name, family in FAMILIES.items():
        row = rows[family.model]
        refused_on_cpu = bool(family.refused) and "torchvision" not in family.refused
        assert row.cpu.startswith("refused" if refused_on_cpu else "tested"), name
        assert (row.one_gpu.startswith("tested") and "scaled-down" not in row.one_gpu) == (name in ON_GPU), name
