"""Two daemons have the same identity if, and only if, they compute the same function."""

import hashlib
import shutil

import pytest

from elastic_daemon.node.zygote.model import identify_model
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.checkpoint.blobs import remove_damaged_files
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment

pytestmark = pytest.mark.contract


def identify(*flags, model=BUNDLED_MODEL):
    config = build_deployment(["--model", str(model), "--dtype", "float32", *flags], 2, 1, "cpu").config
    return identify_model(config, str(model), {}).derive_key()


@pytest.mark.newer_vllm
def test_flags_count_if_they_change_the_answers(tmp_path):
    overrides = "--hf-overrides", '{"rms_norm_eps": 0.1, "norm_topk_prob": false}'
    others = [identify(*flags) for flags in (overrides, ("--dtype", "bfloat16"), ("--logprobs-mode", "raw_logits"))]
    plain = identify()
    assert len({plain, *others}) == 4
    assert (
        identify("--max-num-seqs", "7", "--max-model-len", "99", model=shutil.copytree(BUNDLED_MODEL, tmp_path / "m"))
        == plain
    )
    assert identify("--hf-overrides", '{"norm_topk_prob": false, "rms_norm_eps": 0.1}') == others[0]


def test_a_damaged_blob_of_the_hub_is_removed_and_other_files_stay(tmp_path):
    blobs = {"weights": tmp_path / hashlib.sha256(b"good").hexdigest(), "edited": tmp_path / ("0" * 40)}
    for name, blob in blobs.items():
        blob.write_bytes(b"good")
        (tmp_path / name).symlink_to(blob.name)
    links = [tmp_path / name for name in blobs]
    assert not remove_damaged_files(links)
    while blobs["weights"].stat().st_ctime_ns == links[0].lstat().st_mtime_ns:  # the clock of files ticks slowly
        blobs["weights"].write_bytes(b"evil")
    assert remove_damaged_files(links) and [link.exists() for link in links] == [False, True]
