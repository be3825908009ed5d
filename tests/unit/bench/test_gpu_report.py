import json

import pytest

from bench import chat, gpu_report
from bench.gpu_report import STEPS, Step, main, make_parser, read_results
from bench.steady import benchmark as steady
from bench.steady.report import LoadLevel, LoadResult, ServerRound, SteadyReport


@pytest.mark.parametrize(("name", "module"), [("chat", chat), ("throughput", steady)])
def test_benchmarks_get_the_layout_and_flags(name, module, tmp_path):
    args = make_parser().parse_args(["--out", str(tmp_path), "--ranks", "8", "--serve-args=--seed 1"])
    parsed = module.make_parser().parse_args(STEPS[name].make_command(args, tmp_path / "details.json")[3:])
    assert (parsed.ranks, parsed.device, parsed.serve_args) == (8, "cuda", ["--seed", "1"])


def test_second_run_resumes_and_keeps_a_failure(tmp_path, monkeypatch):
    def step(name, status):
        return Step(lambda *_: ["sh", "-c", f'echo {name} >> "$0"; exit {status}', str(tmp_path / "runs")])

    monkeypatch.setattr(gpu_report, "STEPS", {"first": step("first", 1), "second": step("second", 0)})
    flags = ["--out", str(tmp_path), "--device", "cpu"]
    assert main([*flags, "--steps", "first"]) == 1
    assert main(flags) == 1
    assert (tmp_path / "runs").read_text().split() == ["first", "second"]
    assert [result["passed"] for result in read_results(tmp_path).values()] == [False, True]


def test_throughput_is_a_ratio_to_stock():
    def run(side, rate):
        return ServerRound(side, figures={LoadLevel(64, 16): LoadResult(rate, 0.1, 0.1, 0.01, 0.01, 5)})

    details = json.loads(json.dumps(SteadyReport(rounds=[run("stock", 200), run("ours", 150)]).to_json()))
    (line,) = gpu_report.summarize_steady(details)
    assert "0.75" in line
