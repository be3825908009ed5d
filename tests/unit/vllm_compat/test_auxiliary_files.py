"""Later processes detect changes to the files outside the checkpoint."""

import os
from argparse import Namespace

import pytest

from elastic_daemon.errors import StartError
from elastic_daemon.vllm_compat.checkpoint.auxiliary_files import AuxiliaryFiles, retry_until_readable

FILES = {
    "--hf-config-path": "config/config.json",
    "--tokenizer": "words/tokenizer.json",
    "--generation-config": "defaults/generation_config.json",
    "--reasoning-parser-plugin": "thoughts.py",
    "--logits-processors own.processor:Own": "own/processor.py",
}


@pytest.fixture
def args(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in FILES.values():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("1")
    monkeypatch.syspath_prepend(tmp_path)
    return Namespace(
        model="model",
        hf_config_path="config",
        tokenizer="words",
        generation_config="defaults",
        reasoning_parser_plugin="thoughts.py",
        logits_processors=["own.processor:Own", "not.there:Own"],
    )


@pytest.mark.parametrize("flag", FILES)
def test_change_is_reported_with_its_flag(args, tmp_path, flag):
    first = AuxiliaryFiles.from_args(args)
    os.utime(FILES[flag], (1, 1))
    first.verify()
    (tmp_path / FILES[flag]).write_text("2")
    with pytest.raises(StartError, match=f"^{flag} .* has changed"):
        first.verify()
    assert [
        name for name, digest in AuxiliaryFiles.from_args(args).digests.items() if digest != first.digests[name]
    ] == [flag]


def test_missing_file_is_reported(args):
    first = AuxiliaryFiles.from_args(args)
    os.remove("thoughts.py")
    with pytest.raises(StartError, match="cannot be read"):
        first.verify()


def test_hub_names_are_not_treated_as_paths():
    assert not AuxiliaryFiles.from_args(Namespace(model="a/b", tokenizer="a/c", generation_config="auto")).paths


def test_tool_parser_plugin_may_change_because_forks_inherit_it(args, tmp_path):
    (plugin := tmp_path / "tools.py").write_text("1")
    args.tool_parser_plugin = str(plugin)
    first = AuxiliaryFiles.from_args(args)
    plugin.write_text("2")
    first.verify()
    assert AuxiliaryFiles.from_args(args) == first


def test_missing_file_is_awaited_but_changed_file_fails(args, tmp_path, monkeypatch):
    first, file = AuxiliaryFiles.from_args(args), tmp_path / "thoughts.py"
    file.unlink()
    monkeypatch.setattr("time.sleep", lambda _: file.write_text("1"))
    retry_until_readable(first.verify)
    assert file.exists()
    file.write_text("2")
    with pytest.raises(StartError, match="has changed"):
        retry_until_readable(first.verify)
