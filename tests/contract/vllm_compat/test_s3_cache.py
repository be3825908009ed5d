"""A model in a real S3 server becomes a complete local snapshot of one version, or an error."""

import contextlib
import json
import logging
import os
import resource
import signal
import socket
from unittest.mock import Mock

import pytest
from botocore.exceptions import ClientError

from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.settings.reference import mask_flags
from elastic_daemon.vllm_compat.checkpoint import download, s3_cache
from elastic_daemon.vllm_compat.checkpoint.s3_cache import S3Cache
from elastic_daemon.vllm_compat.checkpoint.s3_client import S3Prefix, translate_errors
from elastic_daemon.vllm_compat.checkpoint.s3_snapshots import MANIFEST
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from tests.e2e.service_manager import wait_until
from tests.support.s3_server import ACCESS_KEY, BUCKET, SECRET_KEY, S3Server
from tests.support.service_proxy import ServiceProxy

pytestmark = [pytest.mark.contract, pytest.mark.long]

METADATA = {
    "config.json": b"{}",
    "additional_chat_templates/tools.jinja": b"tools",
    "model.safetensors.index.json": json.dumps({"weight_map": {"a": "1.safetensors", "b": "2.safetensors"}}).encode(),
}
FILES = METADATA | {"1.safetensors": b"one", "2.safetensors": os.urandom(9 << 20)}  # The second needs two requests.


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with S3Server(tmp_path_factory.mktemp("s3") / "server") as running:
        yield running


@pytest.fixture
def url(server, tmp_path, monkeypatch):
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(download, "DOWNLOAD_RETRY_DELAY_S", 0)
    monkeypatch.setattr(download.constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    return server.upload(tmp_path.name, FILES)


@pytest.fixture
def closed_endpoint():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


def localize(url, *flags, commit="", **options):
    """Return the flags, with the cache's `warnings`, and the commit."""
    args, cache = parse_vllm_flags(["--model", url, *map(str, flags)]), S3Cache(**options)
    args.warnings = cache.warnings
    return args, cache.localize(args, commit)


def test_a_download_that_is_damaged_in_transit_is_not_kept(url, monkeypatch):
    def damage(self, name, listed, file, original=S3Prefix.download):
        original(self, name, listed, file)
        if name == "1.safetensors":
            file.seek(0)
            file.write(b"x")
            file.flush()

    with monkeypatch.context() as patch:
        patch.setattr(S3Prefix, "download", damage)
        with pytest.raises(StartError, match=r"1\.safetensors"):
            localize(url)
    assert read(localize(url)[0].model) == FILES


def advised(message):
    """Return the flag that a message ends with."""
    return str(message).split()[-2:]


def read(directory):
    paths = (os.path.join(parent, name) for parent, _, names in os.walk(directory) for name in names)
    return {os.path.relpath(path, directory): _read(path) for path in paths if not path.endswith(MANIFEST)}


def _read(path):
    with open(path, "rb") as file:
        return file.read()


def before_download(monkeypatch, name, action):
    """Run `action` in the downloading process, when it gets to the file `name`."""
    original = S3Prefix.download

    def intercept(self, current, listed, file):
        if current == name:
            action(file)
        original(self, current, listed, file)

    monkeypatch.setattr(S3Prefix, "download", intercept)


@pytest.mark.slow
def test_only_the_files_of_the_model_are_copied(server, url, tmp_path):
    server.upload(f"{tmp_path.name}-v2", {"config.json": b"sibling", "other.json": b"sibling"})
    server.upload(tmp_path.name, dict.fromkeys(("unindexed.safetensors", "model.bin", "old/config.json"), b"unused"))
    flags = "--load-format", "runai_streamer", "--model-loader-extra-config", '{"concurrency": 2, "memory_limit": 1}'
    args, commit = localize(url, *flags, "--tokenizer", f"{url}/")
    assert read(args.model) == FILES and args.tokenizer == args.model and args.served_model_name == [url]
    assert args.load_format == "safetensors" and not args.model_loader_extra_config
    assert localize(f"{url}/")[0].model == args.model
    assert read(localize(url, commit=commit, with_weights=False)[0].model) == METADATA


@pytest.mark.slow
def test_tokenizer_and_draft_model_have_their_own_urls(url, tmp_path):
    args, commit = localize(str(tmp_path), "--tokenizer", url, "--speculative-config", json.dumps({"model": url}))
    assert not commit and read(args.tokenizer) == METADATA and read(args.speculative_config["model"]) == FILES


@pytest.mark.slow
def test_keys_cannot_leave_the_cache(url):
    """SeaweedFS normalizes such keys, but AWS keeps them."""
    prefix = S3Prefix(f"s3://{BUCKET}/model")
    logging.disable(logging.NOTSET)
    keys = "model/../../a.json", "model/..", "model//etc/a.json", "model/config.json"
    page = {"Contents": [{"Key": key, "ETag": "", "Size": 0} for key in keys]}
    prefix._client = Mock(**{"get_paginator.return_value.paginate.return_value": [page]})
    assert list(prefix.list_files()) == ["config.json"]


@pytest.mark.parametrize(
    "etag", [pytest.param(None, marks=pytest.mark.slow), "", pytest.param('"same"', marks=pytest.mark.slow)]
)
def test_the_served_version_stays_until_a_revision_names_another(server, url, tmp_path, monkeypatch, etag):
    def list_files(self, original=S3Prefix.list_files):
        return {name: one._replace(etag=etag, modified="None") for name, one in original(self).items()}

    if etag is not None:
        monkeypatch.setattr(S3Prefix, "list_files", list_files)
        monkeypatch.setattr(S3Prefix, "_require_etag", lambda *_, **__: None)
    old, old_commit = localize(url)
    assert not localize(url)[0].warnings
    server.upload(tmp_path.name, {"1.safetensors": b"new"})
    kept, commit = localize(url)
    assert (read(kept.model), commit) == (FILES, old_commit)
    new, new_commit = localize(url, *advised(*kept.warnings))
    assert read(new.model) == FILES | {"1.safetensors": b"new"} and new_commit != old_commit
    assert os.path.samefile(f"{old.model}/2.safetensors", f"{new.model}/2.safetensors")
    assert localize(url)[1] == new_commit and not localize(url)[0].warnings
    assert (
        localize(url, commit=old_commit)[0].model
        == localize(url, "--revision", old_commit[:9].upper())[0].model
        == old.model
    )
    with pytest.raises(StartError, match=old_commit):
        localize(url, "--download-dir", tmp_path / "worker", commit=old_commit)


@pytest.mark.parametrize("with_weights", [True, False])
@pytest.mark.slow
def test_unused_files_and_other_etags_lock_out_no_node(server, url, tmp_path, with_weights):
    _, commit = localize(url, with_weights=with_weights)
    _, content = localize(url, "--download-dir", tmp_path / "first", commit=commit)
    cache = S3Cache()
    cache.localize(parse_vllm_flags(["--model", url, "--download-dir", str(tmp_path / "first")]), commit)
    server.upload(tmp_path.name, dict.fromkeys(("eval_results.json", "training_config.json", "eval.py"), b"{}"))
    server.client.upload_file(
        f"{localize(url, '--revision', cache.content)[0].model}/2.safetensors", BUCKET, f"{tmp_path.name}/2.safetensors"
    )  # in parts
    worker, found = localize(url, "--download-dir", tmp_path / "second", commit=commit, content=cache.content)
    assert found == content == commit and read(worker.model).items() >= FILES.items()
    assert localize(url, "--download-dir", tmp_path / "head", commit=commit, with_weights=False)[1] == commit
    server.upload(tmp_path.name, {"config.json": b"[]"})
    with pytest.raises(StartError, match=commit):
        localize(url, "--download-dir", tmp_path / "later head", commit=commit, with_weights=False)


@pytest.mark.parametrize("name", [pytest.param("config.json", marks=pytest.mark.slow), "2.safetensors"])
def test_a_damaged_copy_is_repaired_or_refused(server, url, tmp_path, name):
    def damage():
        with open(f"{args.model}/{name}", "r+b") as file:
            file.write(b"##")

    args, commit = localize(url)
    damage()
    assert localize(url)[1] == commit and read(args.model) == FILES
    server.upload(tmp_path.name, {name: FILES[name] + b" "})
    damage()
    with pytest.raises(StartError, match=commit) as error:
        localize(url)
    assert read(localize(url, *advised(error.value))[0].model) == FILES | {name: FILES[name] + b" "}


@pytest.mark.parametrize("flag", ["--revision", "--tokenizer-revision"])
@pytest.mark.parametrize(
    ("revision", "error"), [("v1", ConfigError), ("abc", ConfigError), ("0123456789ab", StartError)]
)
@pytest.mark.slow
def test_a_revision_is_never_ignored(url, flag, revision, error):
    with pytest.raises(error, match=revision):
        localize(url, "--tokenizer", url, flag, revision)


@pytest.mark.parametrize(("status", "code"), [(403, "RequestTimeTooSkewed"), (400, "ExpiredToken"), (400, "Unknown")])
def test_systemd_retries_after_a_refusal_that_may_pass(status, code):
    with pytest.raises(StartError, match=code), translate_errors():
        raise ClientError({"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}, "ListObjectsV2")


@pytest.mark.parametrize("changed", ["1.safetensors", "2.safetensors"])
@pytest.mark.slow
def test_change_during_the_download_is_an_error_and_leaves_nothing_wrong(server, url, tmp_path, monkeypatch, changed):
    def overwrite(_):
        server.client.close()  # The connections belong to the parent process.
        server.upload(tmp_path.name, {changed: FILES[changed][::-1]})

    with monkeypatch.context() as patch, pytest.raises(StartError, match="changed"):
        before_download(patch, "2.safetensors", overwrite)
        localize(url)
    server.upload(tmp_path.name, FILES)
    assert read(localize(url)[0].model) == FILES


@pytest.mark.parametrize("fault", ["killed", "no space"])
@pytest.mark.slow
def test_failed_download_is_not_served_and_resumes(url, tmp_path, monkeypatch, closed_endpoint, fault):
    def fail(file):
        wait_until(lambda: list(tmp_path.rglob("1.safetensors")), 30, "the first file is complete")
        if fault == "killed":
            os.write(file.fileno(), b"partial")
            os.kill(os.getpid(), signal.SIGKILL)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))

    with monkeypatch.context() as patch:
        before_download(patch, "2.safetensors", fail)
        with pytest.raises(StartError, match=str(tmp_path)):
            localize(url)
        patch.setenv("RUNAI_STREAMER_S3_ENDPOINT", closed_endpoint)
        patch.setenv("AWS_MAX_ATTEMPTS", "1")
        with pytest.raises(StartError, match=closed_endpoint):
            localize(url)
    before_download(monkeypatch, "1.safetensors", lambda _: os._exit(1))
    assert read(localize(url)[0].model) == FILES and not list(tmp_path.rglob("*.incomplete"))


@pytest.mark.slow
def test_download_continues_after_refused_connections(server, url, tmp_path, monkeypatch):
    """More than boto3 retries by default."""
    refusals = iter(range(4))
    is_down = (tmp_path / "down").exists

    def route():
        return None if is_down() and next(refusals, None) is not None else int(server.endpoint.rpartition(":")[2])

    def cut(self, name, listed, file, original=S3Prefix.download):
        if name == "2.safetensors":
            (tmp_path / "down").touch()
            self._client.close()
        original(self, name, listed, file)

    with contextlib.closing(ServiceProxy(route)) as proxy:
        monkeypatch.setenv("RUNAI_STREAMER_S3_ENDPOINT", f"http://{proxy.address}")
        monkeypatch.setattr(download, "DOWNLOAD_ATTEMPTS", 1)
        monkeypatch.setattr(S3Prefix, "download", cut)
        assert read(localize(url)[0].model) == FILES
    assert next(refusals, None) is None


@pytest.mark.slow
def test_complete_cache_is_served_while_the_store_is_down_and_repaired_later(url, monkeypatch, closed_endpoint):
    args, commit = localize(url)
    with monkeypatch.context() as patch, socket.create_server(("127.0.0.1", 0)) as silent:
        patch.setenv("AWS_SECRET_ACCESS_KEY", "revoked")
        assert "403" in localize(url)[0].warnings[0]
        patch.setenv("AWS_MAX_ATTEMPTS", "1")
        patch.setattr(s3_cache, "HUB_TIMEOUT_S", 0.5)
        for endpoint in (f"http://127.0.0.1:{silent.getsockname()[1]}", closed_endpoint):
            patch.setenv("RUNAI_STREAMER_S3_ENDPOINT", endpoint)
            assert localize(url)[1] == commit
        os.truncate(f"{args.model}/1.safetensors", 1)
        with pytest.raises(StartError):
            localize(url)
    assert read(localize(url)[0].model) == FILES


@pytest.mark.slow
def test_missing_things_are_named(server, url, tmp_path):
    with pytest.raises(ConfigError, match="NoSuchBucket"):
        localize("s3://no-such-bucket/model")
    with pytest.raises(ConfigError, match=url[:-1]):
        localize(url[:-1])
    server.client.delete_object(Bucket=BUCKET, Key=f"{tmp_path.name}/config.json")
    with pytest.raises(StartError, match=r"config\.json"):
        localize(url)
    server.client.delete_object(Bucket=BUCKET, Key=f"{tmp_path.name}/2.safetensors")
    with pytest.raises(StartError, match=r"2\.safetensors"):
        localize(url, "--download-dir", tmp_path / "other")


@pytest.mark.parametrize(
    ("name", "value"),
    [("AWS_SECRET_ACCESS_KEY", "hidden"), ("AWS_ACCESS_KEY_ID", "hidden"), ("AWS_SESSION_TOKEN", "hidden\n")],
)
@pytest.mark.slow
def test_wrong_credentials_are_refused_without_showing_them(url, monkeypatch, tmp_path, name, value):
    monkeypatch.setenv(name, value)
    handler, logger = logging.FileHandler(tmp_path / "log"), logging.getLogger("botocore")
    monkeypatch.setattr(logger, "handlers", [handler])
    logger.setLevel(logging.DEBUG)
    try:
        with pytest.raises(ConfigError) as error:
            localize(url)
    finally:
        logger.setLevel(logging.NOTSET)
        handler.close()
    shown = str(error.value) + (tmp_path / "log").read_text()
    assert not [secret for secret in ("hidden", ACCESS_KEY, SECRET_KEY) if secret in shown]


@pytest.mark.slow
def test_credentials_in_a_url_are_refused_and_masked(url):
    given = f"s3://{ACCESS_KEY}:{SECRET_KEY}@{BUCKET}/model"
    with pytest.raises(ConfigError) as error:
        localize(url, "--tokenizer", given)
    shown = f"{error.value} {mask_flags(['--tokenizer', given])}"
    assert ACCESS_KEY not in shown and "secret+" not in shown
