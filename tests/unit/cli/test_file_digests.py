"""Tests that a service restart detects changes to the files that flags refer to."""

import json
import os
import shutil
from unittest.mock import Mock

import pytest

from elastic_daemon.cli.commands import serve
from elastic_daemon.cli.commands.file_digests import digest_referenced_files


@pytest.fixture
def flags(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for directory, name in [
        *(("v1", name) for name in ("model.safetensors", "config.json")),
        ("an adapter", "adapter_config.json"),
        ("draft", "model.safetensors"),
        ("traces", "first.py"),
        ("defaults", "generation_config.json"),
        (".", "own_processor.py"),
        (".", "chat.jinja"),
    ]:
        (tmp_path / directory).mkdir(exist_ok=True)
        (tmp_path / directory / name).write_text("1")
    (tmp_path / "model").symlink_to("v1")
    spec_config = json.dumps({"model": str(tmp_path / "draft")})
    args = ["--model", "model", "--lora-modules", "a=an adapter", "--chat-template=chat.jinja"]
    monkeypatch.syspath_prepend(tmp_path)
    args += ["--generation-config", "defaults", "--logits-processors", "own_processor:Own"]
    return [*args, "--speculative-config", spec_config, "--download-dir", "traces", "x" * 5000]


def changed_by(change, flags):
    before = digest_referenced_files(flags)
    change()
    after = digest_referenced_files(flags)
    return [os.path.basename(name) for name in before.keys() & after.keys() if before[name] != after[name]]


@pytest.mark.parametrize(
    ("file", "changed"),
    [
        ("v1/model.safetensors", ["model"]),
        ("v1/chat_template.jinja", ["model"]),
        ("an adapter/adapter_model.bin", ["an adapter"]),
        ("draft/model.safetensors", ["draft"]),
        ("chat.jinja", ["chat.jinja"]),
        ("v1/README.md", []),
        ("traces/first.py", []),
        ("defaults/generation_config.json", ["defaults"]),
        ("own_processor.py", ["own_processor:Own"]),
    ],
)
def test_modified_file_changes_its_digest(flags, tmp_path, file, changed):
    assert changed_by(lambda: (tmp_path / file).write_text("22"), flags) == changed


def test_retargeted_symlink_changes_the_digest(flags, tmp_path):
    def retarget():
        shutil.copytree("v1", "v2")
        os.remove("model")
        os.symlink("v2", "model")

    assert changed_by(retarget, flags) == ["model"]


def test_touched_template_keeps_its_digest(flags):
    assert not changed_by(lambda: os.utime("chat.jinja", (1, 1)), flags)


@pytest.mark.parametrize(
    "lora_flags",
    [
        ["--lora-modules", '{"name": "a", "path": "an adapter"}'],
        ['--lora-modules=[{"name": "a", "path": "an adapter"}]'],
        ["--lora-modules=a=an adapter"],
    ],
)
def test_path_with_space(flags, lora_flags):
    assert list(digest_referenced_files(lora_flags)) == ["an adapter"]


@pytest.mark.parametrize("setting", ["ssl_ca_certs", "hosts_key"])
def test_ca_and_hosts_key_files_are_digested(monkeypatch, tmp_path, setting):
    for name in ("reserve_title_space", "prepare_process", "export_log_settings", "configure_logging"):
        monkeypatch.setattr(serve, name, Mock())
    monkeypatch.setattr(serve, "find_service_context", Mock())
    monkeypatch.setattr(serve, "run_shim", run_shim := Mock(return_value=0))
    file, sources = tmp_path / "trusted.pem", Mock()
    sources.load().settings = Mock(vllm_flags=(), **{"ssl_ca_certs": None, "hosts_key": None, setting: file})
    for contents in ("one", "another"):
        file.write_text(contents)
        serve.run_serve(sources)
    before, after = (call.args[2] for call in run_shim.call_args_list)
    assert before[str(file)] != after[str(file)]
