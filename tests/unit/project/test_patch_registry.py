"""The patch registry and the consistency of the catalog."""

import itertools
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.patches import CATALOG, registry
from elastic_daemon.patches.catalog import _PATCHES, Patch
from elastic_daemon.vllm_compat.versions import VERSION_BY_DEVICE
from tests.support.documents import DOCS, spans

TESTS = Path(__file__).parents[2]


@pytest.fixture
def library(monkeypatch):
    """A library to patch, an empty catalog, and vLLM 0.36."""

    class Engine:
        def step(self):
            return ["original"]

        create = staticmethod(list)

    library = SimpleNamespace(Engine=Engine)
    monkeypatch.setitem(sys.modules, "library", library)
    monkeypatch.setitem(sys.modules, "vllm", SimpleNamespace(__version__="0.36.0+cpu"))
    for table in ("CATALOG", "_installed", "_claimed"):
        monkeypatch.setattr(registry, table, {})
    return library


def declare(patch_id, target="library:Engine.step", **fields):
    registry.CATALOG[patch_id] = Patch(patch_id, target, "reason", "test", **fields)


def appending(word):
    return lambda original: lambda *args: [*original(*args), word]


def test_the_replacement_itself_is_installed(library):
    declare("p")
    patches.apply("p", library.Engine, step=repr)
    assert vars(library.Engine)["step"] is repr


def test_applying_twice_is_a_no_op_but_each_instance_is_patched(library):
    declare("p")
    first, second = library.Engine(), library.Engine()
    for engine in (first, first, second):
        patches.wrap("p", engine, step=appending("p"))
    assert first.step() == second.step() == ["original", "p"]
    assert library.Engine().step() == ["original"]


def test_patches_of_one_target_stack_in_their_declared_order(library):
    declare("inner")
    declare("outer", after=("inner",))
    for patch_id in ("inner", "outer", "inner"):
        patches.wrap(patch_id, library.Engine, step=appending(patch_id))
    assert library.Engine().step() == ["original", "inner", "outer"]
    assert registry.patches_on(library.Engine, "step") == ("inner", "outer")


def test_another_order_is_rejected(library):
    declare("inner")
    declare("outer", after=("inner",))
    patches.wrap("outer", library.Engine, step=appending("outer"))
    with pytest.raises(RuntimeError, match=r"inner.*outer"):
        patches.wrap("inner", library.Engine, step=appending("inner"))


@pytest.mark.parametrize(
    ("versions", "needed"),
    [({"until": "0.32"}, False), ({"until": "0.36"}, True), ({"since": "0.36"}, True), ({"since": "0.37"}, False)],
)
def test_a_patch_is_skipped_outside_its_versions(library, versions, needed):
    declare("p", **versions)
    engine = library.Engine()
    with patches.applied("p", engine, step=list):
        assert (engine.step is list) is needed
    patches.wrap("p", engine, step=appending("p"))
    assert ("p" in engine.step()) is needed
    assert patches.claim("p") is needed


@pytest.mark.parametrize("install", [patches.apply, patches.wrap, lambda *a, **k: patches.applied(*a, **k).__enter__()])
def test_missing_and_undeclared_attributes_are_rejected(library, install):
    declare("p", "library:Engine.renamed")
    with pytest.raises(ConfigError, match=r"p: library:Engine\.renamed"):
        install("p", library.Engine, renamed=list)
    with pytest.raises(RuntimeError, match="step"):
        install("p", library.Engine, step=list)


def test_targets_are_checked_before_their_patch_is_applied(library):
    declare("present", ("library:Engine.step,create", "library:Engine().state"))
    declare("not imported", "no_such_module:function")
    for patch_id, fields in {"a": {"optional": True}, "b": {"until": "0.32"}, "c": {"device": "cuda"}}.items():
        declare(patch_id, f"library:Engine.step,gone_{patch_id}", **fields)
    patches.check_targets("cpu")
    with pytest.raises(ConfigError, match=r"library:Engine\.gone_c"):
        patches.check_targets("cuda")


def test_a_temporary_patch_leaves_no_trace_even_after_an_error(library):
    declare("p", "library:Engine.step,create")
    engine, before = library.Engine(), dict(vars(library.Engine))
    for owner in (engine, library.Engine):
        with pytest.raises(KeyError), patches.applied("p", owner, step=dict, create=dict):
            assert engine.step is engine.create is dict
            raise KeyError
    assert (vars(engine), vars(library.Engine)) == ({}, before)


def test_a_property_is_restored_through_its_setter(library):
    declare("p", "library:Parameter.loader")

    class Parameter:
        stored = list
        loader = property(lambda self: self.stored, lambda self, value: setattr(self, "stored", value))

    with patches.applied("p", parameter := Parameter(), loader=dict):
        assert parameter.loader is dict
    assert parameter.loader is list


def test_other_mechanisms_are_claimed_once_per_key(library):
    declare("p")
    first, second = object(), object()
    assert [patches.claim("p", key) for key in (first, first, second)] == [True, False, True]


def test_ids_are_unique():
    assert len(CATALOG) == len(_PATCHES)


@pytest.mark.parametrize("patch", CATALOG.values(), ids=CATALOG)
def test_each_entry_is_complete(patch):
    assert patch.reason and (patch.remove_when or patch.until)
    assert all((TESTS / file).is_file() for file in (patch.test, patch.gpu_test or patch.test))
    assert not patch.upstream or re.fullmatch(r"https://github\.com/[\w-]+/[\w-]+/(issues|pull)/\d+", patch.upstream)
    assert patch.device in (None, *VERSION_BY_DEVICE)
    assert any(map(patch.covers, VERSION_BY_DEVICE.values()))
    assert all(target.count(":") == 1 for target in patch.targets)
    assert all(set(CATALOG[other].targets) & set(patch.targets) for other in patch.after)


def test_patches_of_one_target_declare_their_order():
    unordered = [
        (first.id, second.id)
        for first, second in itertools.combinations(CATALOG.values(), 2)
        if set(first.targets) & set(second.targets) and (first.id in second.after) == (second.id in first.after)
    ]
    assert unordered == []


def test_the_manual_explains_every_group_of_patches():
    groups = {f"{patch_id.partition('.')[0]}.*" for patch_id in CATALOG}
    assert {span for span in spans(DOCS / "patches.md") if span.endswith(".*")} == groups
