"""vLLM symbols that the daemon relies on: Hub downloads."""

from tests.contract.vllm_symbols.relied_on import ReliedOn

_REPOSITORIES = "vllm.transformers_utils.repo_utils"

MODEL_HUB = (
    ReliedOn(
        f"{_REPOSITORIES}.get_non_weight_snapshot_path",
        "downloads all but the weights, and returns the name of the repository if it cannot",
        ("repo_id", "revision", "cache_dir", "token"),
    ),
    ReliedOn(
        f"{_REPOSITORIES}.list_filtered_repo_files",
        "lists the weight files of a commit",
        ("model_name_or_path", "allow_patterns", "revision", "repo_type", "token"),
    ),
    ReliedOn(f"{_REPOSITORIES}._hf_api", "replaced while the Hub is down: vLLM lists a repository's files through it"),
)
