"""A restart sees that files have changed which the flags name."""

import json
import os
import shutil
from unittest.mock import Mock

import pytest

from elastic_daemon.cli import entrypoint
from elastic_daemon.cli.commands.file_digests import digest_referenced_files
from elastic_daemon.master import systemd_shim


@pytest.fixture
def flags(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder, name in [
        *(("v1", name) for name in ("model.safetensors", "config.json")),
        ("an adapter", "adapter_config.json"),
        ("draft", "model.safetensors"),
        ("traces", "first.py"),
        ("defaults", "generation_config.json"),
        (".", "own_processor.py"),
        (".", "chat.jinja"),
    ]:
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / name).write_text("1")
    (tmp_path / "model").symlink_to("v1")
    drafts = json.dumps({"model": str(tmp_path / "draft")})
    named = ["--model", "model", "--lora-modules", "a=an adapter", "--chat-template=chat.jinja"]
    monkeypatch.syspath_prepend(tmp_path)
    named += ["--generation-config", "defaults", "--logits-processors", "own_processor:Own"]
    return [*named, "--speculative-config", drafts, "--download-dir", "traces", "x" * 5000]


def changed_by(change, flags):
    before = digest_referenced_files(flags)
    change()
    now = digest_referenced_files(flags)
    return [os.path.basename(name) for name in before.keys() & now.keys() if before[name] != now[name]]


@pytest.mark.parametrize(
    ("file", "named"),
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
def test_a_file_is_written(flags, tmp_path, file, named):
    assert changed_by(lambda: (tmp_path / file).write_text("22"), flags) == named


def test_a_link_is_turned_to_another_model(flags, tmp_path):
    def turn():
        shutil.copytree("v1", "v2")
        os.remove("model")
        os.symlink("v2", "model")

    assert changed_by(turn, flags) == ["model"]


def test_a_template_that_is_written_again_is_the_same(flags):
    assert not changed_by(lambda: os.utime("chat.jinja", (1, 1)), flags)


@pytest.mark.parametrize(
    "given",
    [
        ["--lora-modules", '{"name": "a", "path": "an adapter"}'],
        ['--lora-modules=[{"name": "a", "path": "an adapter"}]'],
        ["--lora-modules=a=an adapter"],
    ],
)
def test_a_path_with_a_space(flags, given):
    assert list(digest_referenced_files(given)) == ["an adapter"]


@pytest.mark.parametrize("setting", ["ssl_ca_certs", "hosts_key"])
def test_a_restart_sees_whom_the_daemon_trusts(monkeypatch, tmp_path, setting):
    for name in ("reserve_title_space", "prepare_process", "export_log_settings", "configure_logging"):
        monkeypatch.setattr(entrypoint, name, Mock())
    monkeypatch.setattr(systemd_shim, "find_service_context", Mock())
    monkeypatch.setattr(systemd_shim, "run_shim", stand_before := Mock(return_value=0))
    file, sources = tmp_path / "trusted.pem", Mock()
    sources.load().settings = Mock(vllm_flags=(), **{"ssl_ca_certs": None, "hosts_key": None, setting: file})
    for contents in ("one", "another"):
        file.write_text(contents)
        entrypoint.run_serve(sources)
    before, now = (call.args[-1] for call in stand_before.call_args_list)
    assert before[str(file)] != now[str(file)]
