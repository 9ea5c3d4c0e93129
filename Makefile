# `make demo` and `make test` need nothing but Python 3.14 or newer: they make .venv themselves,
# and again when pyproject.toml or constraints.txt have changed. The demo installs only what it
# needs; the other targets add everything for development.

# With a later Python than that of .python-version, Ray has no build and its tests are skipped.
PYTHON ?= $(shell command -v python$$(cat .python-version) || echo python3)
TIER := standard
WORKERS := auto
BIN := .venv/bin
STAMP := .venv/.made
DEMO_STAMP := .venv/.made-for-demo
PYTEST := $(BIN)/python -m pytest --dist loadfile --no-loadscope-reorder
FASHION := /usr/share/datasets/fashion-mnist
KUBERNETES := $(CURDIR)/build/kubernetes
SEAWEEDFS := $(CURDIR)/build/seaweedfs
SITE_CHECKS := site_files over_ssh first_command lost_hosts shared_merging s3_server slurm kubernetes torchtitan_sites
DEBIAN_FOR_SITES := slurm-wlm munge iproute2 nftables openssl openssh-server rsync tcsh

.PHONY: help demo test quick sites check-sites lint docs format environment constraints data clean
.DEFAULT_GOAL := help
# Two installations into .venv must not overlap.
.NOTPARALLEL:
# With it, each of pytest's workers would compile all tests in every run.
unexport PYTHONDONTWRITEBYTECODE

help:
	@echo 'make demo         four processes train on the shipped text; one is killed and returns'
	@echo 'make test         the short tests, and each feature once between real processes'
	@echo '                  TIER=extended: the other tests; TIER=full: all, with all cases; WORKERS=N'
	@echo 'make quick        the first tests of each file, in about two minutes'
	@echo 'make sites        site files, SSH, S3, Slurm, Kubernetes and torchtitan (Debian, as root)'
	@echo 'make lint         ruff and mypy'
	@echo 'make docs         the documentation site, in build/docs/site'
	@echo 'make format       let ruff rewrite the sources'
	@echo 'make data         install Fashion-MNIST, for the recipe fashion (Debian, as root)'
	@echo 'make environment  only make .venv, with the versions of constraints.txt'
	@echo 'make constraints  pin what is installed in .venv now'

# A complete .venv serves the demo too.
demo: $(if $(wildcard $(STAMP)),$(STAMP),$(DEMO_STAMP))
	$(BIN)/python examples/demo.py

# Hundreds of processes import the package. Without compiled files each would compile it again.
# tests/harnesses/worker_count.py decides what `auto` means. Each worker takes whole files, in the
# order of conftest.py: a file's tests share Ray's nodes, imports and reference runs.
test: $(STAMP)
	$(BIN)/python -m compileall -q src
	$(PYTEST) -n $(WORKERS) --tier $(TIER)

# These tests hardly wait, and each further worker would import all tests once more.
quick: $(STAMP)
	$(BIN)/python -m compileall -q src
	$(PYTEST) -n 2 --tier quick

# The check of torchtitan installs its packages itself, below build/.
sites: $(STAMP)
	@[ "$$(id -u)" = 0 ] && command -v apt-get > /dev/null && command -v micromamba > /dev/null || { \
	  echo 'make sites needs root for network namespaces, apt-get for Slurm, and micromamba for'; \
	  echo 'Kubernetes and SeaweedFS. Run it as root on a Debian machine that has both.'; exit 1; } >&2
	apt-get install -y --no-install-recommends $(DEBIAN_FOR_SITES) || \
	  { apt-get update && apt-get install -y --no-install-recommends $(DEBIAN_FOR_SITES); }
	[ -x '$(KUBERNETES)/bin/kube-apiserver' ] || micromamba create -y -p '$(KUBERNETES)' \
	  --override-channels -c conda-forge kubernetes-server kubernetes-client etcd
	[ -x '$(SEAWEEDFS)/bin/weed' ] || micromamba create -y -p '$(SEAWEEDFS)' \
	  --override-channels -c conda-forge seaweedfs
	@$(MAKE) --no-print-directory check-sites

# A failure of one script must not hide the others.
check-sites: $(STAMP)
	@report=; status=0; for name in $(SITE_CHECKS); do \
	  if PATH="$(KUBERNETES)/bin:$(SEAWEEDFS)/bin:$$PATH" $(BIN)/python tests/stress/$$name.py; \
	  then report="$$report $$name passed"; else report="$$report $$name FAILED"; status=1; fi; \
	done; printf '%s: %s\n' $$report; exit $$status

lint: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

docs: $(STAMP)
	$(BIN)/python docs/build.py

format: $(STAMP)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

environment: $(STAMP)

# Bokeh draws the demo's page, and plotext the curves of `gossamer demo`, the next step.
$(DEMO_STAMP): PACKAGES := -e '.[cluster]' plotext bokeh
$(STAMP): PACKAGES := -e '.[dev,docs]'

# Python compiles the few files that it needs of these on import.
RARE_PACKAGES := alembic|moto|mypyc?|narwhals|pygments|sqlalchemy|tornado
RARE_PARTS := tests|ray/(data|llm|rllib|serve|train|tune)|sympy/physics|torch/testing
RARELY_IMPORTED := /($(RARE_PACKAGES)|$(RARE_PARTS))/|/transformers/models/(?!auto/|__)

# compileall uses all cores, and pip only one. Files for another Python fail to compile, harmlessly.
$(STAMP) $(DEMO_STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { \
	  echo 'Gossamer needs Python 3.14 or newer; $(PYTHON) is' "$$($(PYTHON) --version 2>&1)."; \
	  echo 'Name another one: make PYTHON=/path/to/python3.14 ...'; exit 1; } >&2
	@echo 'Making .venv (torch is large: this takes a few minutes the first time)'
	$(PYTHON) -m venv .venv
	$(BIN)/python -m pip install --disable-pip-version-check --no-compile \
	  -c constraints.txt $(PACKAGES) || { \
	  echo 'pip could not install what Gossamer needs: its last lines say why. It needs the network'; \
	  echo '(or PIP_FIND_LINKS=FOLDER with the packages) and some gigabytes of disk.'; \
	  exit 1; } >&2
	$(BIN)/python -W ignore -m compileall -qq -j 0 -x '$(RARELY_IMPORTED)' .venv/lib || true
	@touch $@
	@echo 'Made .venv. For the command gossamer in your shell: . .venv/bin/activate'

data:
	@if [ -d $(FASHION) ]; then echo 'Fashion-MNIST is installed in $(FASHION).'; \
	elif [ "$$(id -u)" = 0 ] && command -v apt-get > /dev/null; then \
	  apt-get install -y --no-install-recommends dataset-fashion-mnist || \
	  { apt-get update && apt-get install -y --no-install-recommends dataset-fashion-mnist; }; \
	else \
	  echo 'Fashion-MNIST is not installed. On Debian or Ubuntu: sudo apt-get install'; \
	  echo 'dataset-fashion-mnist. Elsewhere: put its four IDX files (t10k-* and train-*) into a'; \
	  echo 'folder, and name the folder in the recipe: --set task.data=FOLDER'; exit 1; fi >&2

# PyTorch pins its packages for GPUs itself, and they differ between its builds.
constraints: $(STAMP)
	@{ sed -n '/^#/p' constraints.txt; \
	   $(BIN)/python -m pip freeze --exclude-editable | \
	   sed -E 's/[+].*//; /^(cuda|nvidia|triton)[-_=]/d'; } > constraints.new
	@mv constraints.new constraints.txt

clean:
	rm -rf .venv build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
