"""The autoscaling settings: their sources, the expert slots that follow from them, and their conflicts."""

import itertools
import re
from pathlib import Path
from typing import Any

import pytest

from elastic_daemon.controller.placement import minimum_ranks, slots_per_rank
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.reference import config_entries, to_toml
from elastic_daemon.settings.schema import FOREVER_S, AutoscaleMode, Settings
from elastic_daemon.settings.sources import SettingsSources

TIMES = ("autoscale_down_window", "autoscale_ttft", "autoscale_itl")
ON = {"autoscale": "on", "max_ranks": 16}
NODES = {"hosts_listen": "127.0.0.1:7700", "hosts_key": "key.pem", "local_ranks": 2, "data_parallel_size": 8}


def load(**flags: Any) -> Settings:
    return SettingsSources(flags, {}).load().settings


@pytest.mark.parametrize("mode", ["on", "advise"])
def test_losses_are_survivable_at_the_minimum_without_spare_slots(mode: str) -> None:
    for losses, low, ranks in itertools.combinations_with_replacement(range(9), 3):
        if losses < low:
            sizes = {"data_parallel_size": ranks, "autoscale_min_ranks": low, "max_ranks": 9}
            settings = load(autoscale=mode, survive_losses=losses, **sizes)
            slots = slots_per_rank(128, ranks, settings.losses_to_survive)
            assert minimum_ranks(128, slots) + losses <= low < minimum_ranks(128, slots - 1) + losses
            settings.check_autoscale_slots(128, slots)


def test_node_losses_are_survivable_at_the_minimum() -> None:
    settings = load(**ON, **NODES, survive_hosts=1, autoscale_min_ranks=4)
    assert (settings.losses_at_min_ranks, settings.losses_to_survive) == (2, 6)


@pytest.mark.parametrize(("ranks", "low", "losses"), [(2, 2, 1), (4, 1, 0), (4, 2, 1), (4, None, 2)])
def test_default_losses_adapt_to_the_minimum(ranks: int, low: int | None, losses: int) -> None:
    assert load(**ON, data_parallel_size=ranks, autoscale_min_ranks=low).losses_at_min_ranks == losses


@pytest.mark.parametrize(
    ("flags", "blamed"),
    [
        ({"autoscale": "on"}, "--autoscale"),
        ({"autoscale": "advise", "max_ranks": 4, "survive_losses": 3}, "--autoscale"),
        ({"autoscale": "on", "survive_losses": 2}, "--autoscale"),
        ({**ON, "autoscale_min_ranks": 5}, "--autoscale-min-ranks"),
        ({**ON, "autoscale_min_ranks": 17}, "--autoscale-min-ranks"),
        ({**ON, "autoscale_min_ranks": 2, "survive_losses": 2}, "--survive-losses"),
        ({**ON, "survive_losses": 4}, "--survive-losses"),
        ({"autoscale": "on", "autoscale_min_ranks": 2, "survive_losses": 3}, "--survive-losses"),
        ({**ON, **NODES, "autoscale_min_ranks": 4, "survive_hosts": 2}, "--survive-hosts"),
        ({**ON, **NODES, "autoscale_min_ranks": 2, "survive_hosts": 1}, "--survive-hosts"),
    ],
)
def test_conflict_is_refused_with_values_that_work(flags: dict[str, Any], blamed: str) -> None:
    with pytest.raises(ConfigError, match=f"^{blamed}: ") as error:
        load(**flags)
    for fix in str(error.value).rpartition(" use ")[2].split(", or "):
        changes = {name.replace("-", "_"): int(value) for name, value in re.findall(r"--([a-z-]+) (\d+)", fix)}
        assert changes and load(**flags | changes).autoscale is not AutoscaleMode.OFF


@pytest.mark.parametrize("name", [*TIMES, "autoscale_min_ranks"])
def test_options_require_the_mode(name: str) -> None:
    variable = f"ELASTIC_{name.upper()}"
    with pytest.raises(ConfigError, match=f"^{variable}: .*--autoscale on"):
        SettingsSources({}, {variable: "3"}).load()


def test_too_few_redundant_experts_are_refused_with_values_that_work() -> None:
    flags = {**ON, "data_parallel_size": 8, "autoscale_min_ranks": 4, "survive_losses": 1}
    with pytest.raises(ConfigError, match=r"num_redundant_experts.* 216 .*--autoscale-min-ranks 6"):
        load(**flags).check_autoscale_slots(128, 26)
    load(**flags).check_autoscale_slots(128, (128 + 216) // 8)
    load(**flags | {"autoscale_min_ranks": 6}).check_autoscale_slots(128, 26)
    load().check_autoscale_slots(128, 32)


def sources(tmp_path: Path, name: str, text: str) -> list[SettingsSources]:
    (toml := tmp_path / "settings.toml").write_text(f'autoscale = "on"\nmax_ranks = 6\n{name} = {text}\n')
    (yaml := tmp_path / "settings.yaml").write_text(f"autoscale: on\nmax-ranks: 6\n{name}: {text}\n")
    return [
        SettingsSources({**ON, name: text}, {}),
        SettingsSources({"max_ranks": 6}, {"ELASTIC_AUTOSCALE": "ON", f"ELASTIC_{name.upper()}": text}),
        *(SettingsSources({"config": str(file)}, {}) for file in (toml, yaml)),
    ]


@pytest.mark.parametrize("name", TIMES)
@pytest.mark.parametrize(("text", "value"), [("0.5", 0.5), ("2", 2), ("1e-2", 0.01), ("0x10", 16), ("inf", FOREVER_S)])
def test_times_parse_alike_from_all_sources(tmp_path: Path, name: str, text: str, value: float) -> None:
    assert [getattr(source.load().settings, name) for source in sources(tmp_path, name, text)] == [value] * 4


@pytest.mark.parametrize("name", TIMES)
@pytest.mark.parametrize("text", ["0", "-1", "nan", "-inf", "true"])
def test_invalid_times_are_refused(tmp_path: Path, name: str, text: str) -> None:
    for source in sources(tmp_path, name, text):
        with pytest.raises(ConfigError, match=f"(?i){name.replace('_', '.')}"):
            source.load()


@pytest.mark.parametrize("flags", [{}, {**ON, "autoscale_ttft": 0.5}])
def test_printed_config_loads_again(tmp_path: Path, flags: dict[str, Any]) -> None:
    loaded = SettingsSources(flags, {}).load()
    (file := tmp_path / "settings.toml").write_text(to_toml(config_entries(loaded)))
    assert dict(load(config=str(file))) == dict(loaded.settings)
