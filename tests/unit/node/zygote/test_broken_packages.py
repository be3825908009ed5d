"""Packages that are installed but cannot be imported, such as CUDA builds next to a CPU build of torch."""

import importlib
import importlib.util
import sys

import pytest

from elastic_daemon.errors import ConfigError, StartError, explain_import_errors
from elastic_daemon.patches import registry
from elastic_daemon.vllm_compat.imports import optional_packages


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Write modules whose names start with `fake_`."""

    def write(**sources):
        for name, source in sources.items():
            path = tmp_path / f"{name.replace('__', '/', 1)}.py"
            path.parent.mkdir(exist_ok=True)
            path.write_text(source)
        importlib.invalidate_caches()

    monkeypatch.syspath_prepend(tmp_path)
    yield write
    for name in [name for name in sys.modules if name.startswith("fake_")]:
        del sys.modules[name]


@pytest.mark.parametrize("error", ["RuntimeError", "OSError", "ImportError", "AttributeError"])
def test_broken_optional_package_counts_as_absent(install, monkeypatch, error):
    install(fake_vision____init__=f"import fake_vision.ops\nraise {error}('no nms\\nmore')", fake_vision__ops="")
    install(fake_audio="")
    monkeypatch.setattr(optional_packages, "OPTIONAL_PACKAGES", ("fake_vision", "fake_audio", "fake_missing"))
    monkeypatch.setattr(optional_packages, "hidden_packages", {})
    monkeypatch.setattr(registry, "_claimed", {})
    for _ in range(2):
        assert optional_packages.hide_broken_packages() == {"fake_vision": f"{error}: no nms"}
    assert importlib.util.find_spec("fake_vision") is None and importlib.util.find_spec("fake_audio")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("fake_vision.ops")


WRAPS = "try:\n    import fake_culprit\nexcept Exception as error:\n    raise ModuleNotFoundError('vague') from error"
FALLS_BACK = "try:\n    import fake_absent\nexcept ImportError:\n    import fake_culprit"


@pytest.mark.parametrize(
    ("engine", "culprit", "expected"),
    [
        ("import fake_culprit", "raise RuntimeError('first\\nsecond')", StartError),
        ("import fake_culprit", "import ctypes; ctypes.CDLL('libabsent.so')", StartError),
        ("import fake_culprit", "def (", StartError),
        ("import fake_culprit", None, ConfigError),
        ("from fake_culprit import renamed", "", ConfigError),
        (WRAPS, "raise RuntimeError", ConfigError),
        (FALLS_BACK, "raise OSError", StartError),
    ],
)
def test_failed_import_names_the_package_in_one_line(install, engine, culprit, expected):
    install(fake_engine=engine, **({} if culprit is None else {"fake_culprit": culprit}))
    with pytest.raises(expected) as raised, explain_import_errors():
        importlib.import_module("fake_engine")
    (line,) = str(raised.value).splitlines()
    assert "fake_culprit" in line


def test_other_errors_pass_unchanged():
    with pytest.raises(KeyError), explain_import_errors():
        raise KeyError
