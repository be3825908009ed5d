"""Installs the chart in a disposable cluster, and injects faults and upgrades under streaming load.

It drains and powers off nodes, so the context must be named. It needs kubectl, helm, and six nodes that have or can
pull the CPU image. Everything is installed in a new namespace, which is deleted at the end.
"""

import argparse
import signal
import time
from dataclasses import asdict
from pathlib import Path

from bench.kubernetes.cases import CASES, SHARED_SERVICE, Case
from bench.kubernetes.cluster import Cluster, Failure, Release, wait_for
from bench.kubernetes.report import Result, render_table
from bench.lib.cli import EXIT_INTERRUPTED, EXIT_STATUS_HELP, log_progress, make_base_parser, write_json
from bench.lib.log_errors import find_logged_errors

LOGS = Path(".test-reports/kubernetes")
MARGIN_S = 10
"""The load goes on after a case, which is also its minimum duration."""

FAULTS_HELP = """The script of --faults is called in pairs, and exits with status 0 once the change is made:
  power-off NODE, power-on NODE     end the node without a word to its peers; boot it again
  partition NODE, reconnect NODE    drop all its packets, while it keeps running; stop dropping them
  stop-api, start-api               make the API server unavailable; bring it back"""


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("kubernetes", __doc__, f"{FAULTS_HELP}\n\n{EXIT_STATUS_HELP}")
    parser.add_argument("--context", required=True, type=_not_empty, help="the kubectl context of a disposable cluster")
    parser.add_argument("--image", required=True, type=_image, help="the CPU image, as REPOSITORY:TAG")
    parser.add_argument("--compatible-image", type=_image, metavar="IMAGE", help="see bench/kubernetes/Dockerfile")
    parser.add_argument("--incompatible-image", type=_image, metavar="IMAGE", help="likewise")
    parser.add_argument("--faults", metavar="SCRIPT", help="injects node and API server faults (see below)")
    parser.add_argument(
        "--cases", nargs="+", choices=CASES, default=list(CASES), metavar="CASE", help=f"any of: {', '.join(CASES)}"
    )
    return parser


def _not_empty(text: str) -> str:
    if not text:  # kubectl would use the current context
        raise argparse.ArgumentTypeError("expected a name")
    return text


def _image(text: str) -> str:
    if ":" not in text.rpartition("/")[2] or "@" in text:
        raise argparse.ArgumentTypeError(f"expected REPOSITORY:TAG, got {text!r}")
    return text


def run_case(release: Release, name: str, case: Case, argument: str, result: Result) -> None:
    cluster, started = release.cluster, time.monotonic()
    try:
        with cluster.load(case.service or release.name, result.requests):
            release.wait_until_whole()
            case.run(release, argument)
            if case.service is None:
                release.wait_until_whole()
            time.sleep(MARGIN_S)
    except Failure as failure:
        result.problems.append(str(failure))
    result.not_run = None
    logs = cluster.read_logs()
    result.problems += [f"{pod}: {error}" for pod, log in logs.items() for error in find_logged_errors(log)[:1]]
    log_progress(f"{name}: {'; '.join(result.failures()) or 'passed'} ({time.monotonic() - started:.0f} s)")
    if result.failures():
        save_logs(LOGS / cluster.namespace / name, logs)


def save_logs(directory: Path, logs: dict[str, str]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for pod, log in logs.items():
        (directory / f"{pod}.log").write_text(log, encoding="utf-8")
    log_progress(f"the pods' logs are in {directory}")


def install(release: Release) -> None:
    cluster, started = release.cluster, time.monotonic()
    log_progress(f"installing {release.name} in the namespace {cluster.namespace}")
    try:
        release.deploy(cluster.image)
    except Failure:
        save_logs(LOGS / cluster.namespace, cluster.read_logs())
        raise
    log_progress(f"installed in {time.monotonic() - started:.0f} s")


def run_case_alone(release: Release, name: str, result: Result) -> None:
    install(release)
    run_case(release, name, CASES[name], "", result)
    release.cluster.helm("uninstall", release.name)
    wait_for("the pods to be gone", lambda: not release.pods())


def run_cases(args: argparse.Namespace, results: dict[str, Result]) -> None:
    cluster = Cluster(args.context, args.image, args.faults)
    cluster.find_nodes()
    with cluster.own_namespace():
        release, is_installed = Release(cluster, "blue"), False
        for name, result in results.items():
            case = CASES[name]
            if case.needs and not getattr(args, case.needs):
                result.not_run = f"needs --{case.needs.replace('_', '-')}"
            elif case.own_release is not None:
                run_case_alone(case.own_release(cluster, name), name, result)
            else:
                if not is_installed:
                    install(release)
                    cluster.kubectl("expose", "service", release.name, f"--name={SHARED_SERVICE}", "--labels=app=llm")
                    is_installed = True
                run_case(release, name, case, getattr(args, case.needs) if case.needs else "", result)


def main(argv: list[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that faults are undone, and the namespace deleted
    results = {
        name: Result(c.title, c.max_wait_s, not_run="stopped") for name, c in CASES.items() if name in args.cases
    }
    status = 0
    try:
        run_cases(args, results)
    except Failure as failure:
        log_progress(f"error: {failure}")
        status = 1
    except KeyboardInterrupt:
        status = EXIT_INTERRUPTED
    print(render_table(list(results.values())))
    failures = [f"{name}: {failure}" for name, result in results.items() for failure in result.failures()]
    print("".join(f"\n- {failure}" for failure in failures))
    write_json(args.json, {name: asdict(result) for name, result in results.items()})
    return status or int(bool(failures))
