# elastic-ep-daemon. `make` lists the targets.
#
# PYTHON           the interpreter to build .venv with (3.12 to 3.14; the newest one by default)
# TORCH_INDEX_URL  index for torch's CPU build, if pip's configured indexes lack it; if it fails, PyPI's build is used
# ARGS             arguments of `make serve`, `make drill`, `make chaos` and `make test-kubernetes`
# STAGES           test stages to run (unit contract e2e chaos gpu; `make test-newer` also has simulated_cuda,
#                  and `make test-cuda-build` has zygote store configure load)
# PYTEST_ARGS      more pytest arguments
# REQUIRE_TOOLS    1: fail tests whose external program is missing (docs/contributing.md)
# PREFIX, SYSCONFDIR, DESTDIR, VENV, DEVICE   for `make install`: see scripts/install.sh

SHELL := /bin/bash
.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help setup drill drill-gateway serve quick test test-all test-newer test-multimodal test-kubernetes
.PHONY: test-cuda-build check format chaos install uninstall clean distclean

# The scripts treat an empty variable as unset.
export PYTHON TORCH_INDEX_URL STAGES PYTEST_ARGS REQUIRE_TOOLS PREFIX SYSCONFDIR DESTDIR VENV DEVICE
unexport ARGS

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-16s %s\n", $$1, $$2}' Makefile

setup: ## build or refresh .venv (PYTHON=/path/to/python3.14 picks an interpreter)
	@bash scripts/setup.sh

drill: setup ## kill a rank under load and report the effect on clients (ARGS="...")
	@exec .venv/bin/elastic-daemon drill $(ARGS)

drill-gateway: setup ## kill a front end and a whole daemon behind a gateway, under load
	@exec .venv/bin/python -m bench.gateway --rounds 1

serve: setup ## run the daemon (ARGS="...")
	@exec .venv/bin/elastic-daemon serve $(ARGS)

quick: ## lint and run the fast unit tests (3 minutes)
	@$(MAKE) --no-print-directory test STAGES=unit

test: setup ## lint, run the fast tests, and take a daemon through every fault (5 minutes on 2 cores)
	@.venv/bin/python -m ruff check . && bash scripts/test.sh

test-all: setup ## run the static checks and every test; required before a release
	@bash scripts/test_all.sh

test-newer: setup # repeat the version-dependent tests with vLLM 0.36, on CPU
	@bash scripts/test_newer.sh

test-cuda-build: setup # check the daemon with vLLM's CUDA build, without a GPU (18 GB; STAGES=zygote is quick)
	@bash scripts/test_cuda_build.sh $(STAGES)

test-multimodal: setup # test multimodal models, with a private copy of torchvision
	@bash scripts/test.sh multimodal

test-kubernetes: setup # inject faults in a disposable cluster (ARGS="--context NAME --image IMAGE")
	@exec .venv/bin/python -m bench.kubernetes $(ARGS)

check: setup ## check lint, formatting and types
	@bash scripts/check.sh

format: setup ## format the code and apply the linter's fixes
	@.venv/bin/python -m ruff check --fix-only --quiet . ; .venv/bin/python -m ruff format .

chaos: setup ## inject random faults under mixed load for 10 minutes (ARGS="--seed 5 --minutes 3")
	@exec .venv/bin/python -m bench.chaos $(ARGS)

install: ## install daemon and systemd units (PREFIX=/usr/local, DESTDIR=, VENV= of an existing environment)
	@bash scripts/install.sh install

uninstall: ## remove the installed files
	@bash scripts/install.sh uninstall

clean: ## remove caches and build products, keep .venv
	@rm -rf build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .test-reports .setup.log
	@find . -name .venv -prune -o -name .git -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +

distclean: clean ## remove .venv too
	@rm -rf .venv .venv.old .setup.lock
