# Five commands carry the daily work: check, test, docs, bench, demo.
# Each sets up its environment by itself when that is missing or out of date.

PYTHON ?= python3
# For two cores: the third process works while a test waits for a server, a lease or a failover.
# The tests of `make test` and of the browser seldom wait, so a third process would only compete with them.
JOBS ?= $(if $(filter test test-browser check,$@),2,3)
ARGS ?=
UPGRADE ?=
REDIS ?= redis-server

# The stamps carry a checksum of this folder's path: a copied or moved checkout sets up its own .venv.
PLACE := $(shell pwd -P | cksum | cut -d ' ' -f 1)
PACKAGES := .venv/.packages-$(PLACE)
READY := .venv/.ready-$(PLACE)
PY := .venv/bin/python
INSTALL := PYTHON='$(PYTHON)' requirements/install
GET_UV = command -v uv >/dev/null || $(MAKE) --silent .uv-venv/.ready
TRY_UV = $(GET_UV) || echo 'uv is not available. Installing with pip, which takes longer.' >&2
PYTEST = $(PY) -m pytest -n $(JOBS) --dist worksteal
CODE := $(wildcard src tests bench examples tools deploy)
CAMPAIGNS := $(sort $(patsubst tests/campaigns/%/__main__.py,%,$(wildcard tests/campaigns/*/__main__.py)))

# Tests start hundreds of processes, each of which would compile all that it imports.
unexport PYTHONDONTWRITEBYTECODE

MAKEFLAGS += --no-builtin-rules --no-print-directory
.SUFFIXES:
.DELETE_ON_ERROR:
.DEFAULT_GOAL := help
.PHONY: help demo test test-alerts test-all test-browser test-failover test-pgbouncer test-redis test-rest test-typescript test-versions test-windows coverage compat check format bench docs site campaign lower-bounds peers dist lock clean

help: ## show this list
	@sed -n 's/^\([a-z-]*\):.*## /\1 /p' Makefile | while read -r name text; do printf '  make %-14s %s\n' "$$name" "$$text"; done
	@echo
	@echo '  PYTHON=python3.15 chooses the interpreter of a new .venv; ARGS="-k lease" reaches pytest, campaign, bench and demo.'

demo: .demo-venv/.ready-$(PLACE) ## run the document review example
	@PYTHONPATH="$$PWD/src" .demo-venv/bin/python examples/document_review/demo.py $(ARGS)

test: $(READY) ## run the quick tests of every package, and the protocol and one run on every store
	@$(PYTEST) --part quick $(ARGS)

test-all: ## run every check and test, and print each stage's time; tests/README.md lists the programs that it needs
	@.ci/all

test-alerts: ## test the alert rules in deploy/ with Prometheus's promtool (on the path)
	@promtool check rules deploy/alerts.yaml
	@promtool test rules tests/project/alerts.yaml

test-browser: $(READY) ## test the web page in Chromium (on the path, or CHROMIUM=...); pictures go to build/pictures
	@$(PYTEST) tests/system/browser $(ARGS)

test-rest: $(READY) ## run the tests that make test leaves out: servers, subprocesses, slow tests and further cases
	@$(PYTEST) --part rest $(ARGS)

test-failover: $(READY) ## test workers while standbys are promoted, Sentinels fail over and servers refuse them
	@$(PYTEST) tests/campaigns/failover tests/system/hosted --ignore tests/system/hosted/test_pgbouncer.py $(ARGS)

test-pgbouncer: $(READY) ## test PostgreSQL behind PgBouncer (on the path or in /usr/sbin)
	@$(PY) -m pytest tests/system/hosted/test_pgbouncer.py $(ARGS)

test-redis: $(READY) ## test the Valkey store on Redis (redis-server on the path, or REDIS=...)
	@command -v $(REDIS) >/dev/null || { echo 'make: $(REDIS) is missing; on Debian, install redis-server.' >&2; exit 1; }
	@TEST_VALKEY=$(REDIS) $(PYTEST) tests/stores/valkey tests/system/conformance/test_valkey.py \
		tests/system/hosted/test_sentinel.py tests/system/hosted/test_rotation.py \
		-k 'not postgres and not (accepted_run and cluster)' $(ARGS)

test-typescript: $(READY) ## generate, type-check and run the TypeScript client; needs npm and its registry
	@$(PY) -m pytest tests/project/examples/typescript_client.py $(ARGS)

test-versions: $(READY) ## test the oldest and newest servers and libraries; ARGS="--help" says what it needs
	@$(TRY_UV)
	@$(PY) -m tests.project.versions --jobs $(JOBS) $(ARGS)

test-windows: $(READY) ## test on Windows Python under Wine; ARGS="--help" says what it needs
	@$(PY) -m tests.system.windows $(ARGS)

coverage: $(READY) ## measure the source lines that the quick and the other tests reach; ARGS="--part quick" runs one part
	@$(PY) -m tools.line_coverage -n $(JOBS) --dist worksteal $(ARGS)

compat: $(READY) ## check the last release's programs, its lock-out, and all releases' stores; ARGS=--all uses every kind of store
	@$(PY) -m tests.project.compat $(ARGS)

check: $(READY) ## format and lint of all code, types and imports of the source, and its lines by folder
	@$(PY) -m ruff format --check $(CODE)
	@$(PY) -m ruff check $(CODE)
	@$(PY) -m mypy src -n $(JOBS)
	@$(PY) -m mypy src -n $(JOBS) --platform win32 --cache-dir .mypy_cache/win32
	@.venv/bin/lint-imports --no-cache
	@find src/flowfabric -name '*.py' -o -name '*.lua' -o -name '*.sql' | xargs awk '{ split(FILENAME, part, "/"); \
		lines[part[4] ? part[3] : "top level"]++ } \
		END { for (folder in lines) printf "%7d  %s\n", lines[folder], folder; printf "%7d  in all\n", NR }' | sort -n

format: $(READY) ## format the code and repair what the linter can
	@$(PY) -m ruff check --fix-only --exit-zero $(CODE)
	@$(PY) -m ruff format $(CODE)

bench: $(READY) $(if $(findstring --peers,$(or $(ARGS),--peers)),.bench-venv/.ready) ## run the benchmarks; without ARGS, all of them and those of make peers
	@$(PY) -m bench $(or $(ARGS),--peers)

peers: $(READY) .bench-venv/.ready ## measure beside celery, dramatiq, taskiq, pgqueuer, dbos and absurd
	@$(PY) -m bench.peers $(ARGS)

campaign: $(READY) ## run the long form of the generated tests in tests/campaigns/NAME; without NAME, list them
	$(if $(filter $(NAME),$(CAMPAIGNS)),,$(error Add NAME= with one of: $(CAMPAIGNS)))
	@JOBS=$(JOBS) $(PY) -m tests.campaigns.$(NAME) $(ARGS)

lower-bounds: $(READY) ## install the lowest versions that pyproject.toml allows, and test with them
	@$(TRY_UV)
	@$(PY) -m tests.project.lower_bounds $(ARGS)

docs: $(READY) ## regenerate the reference pages
	@$(PY) -m tools.build $(ARGS)

site: .site-venv/.ready-$(PLACE) ## build the manual in build/site; a broken link or anchor fails it
	@NO_MKDOCS_2_WARNING=1 .site-venv/bin/python -m mkdocs build --strict $(ARGS)

dist: $(READY) ## build the wheel and the source archive in dist/
	@rm -rf dist
	@$(PY) -m hatchling build

lock: ## pin requirements/*.txt anew; UPGRADE=1 takes the newest versions allowed
	@$(GET_UV)
	@requirements/lock $(if $(UPGRADE),--upgrade)

clean: ## remove the environments, caches and build products
	@rm -rf .venv .bench-venv .demo-venv .site-venv .uv-venv .windows .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Creates the environment that holds the target, with the packages of the first prerequisite.
define SET_UP
$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' || { \
	echo 'make: $(PYTHON) is older than Python 3.15 or missing; name another one: make PYTHON=python3.15' >&2; exit 1; }; \
echo "Setting up $(@D) from $< (packages listed: $$(grep -c '^[a-z]' $<))" \
	&& $(PYTHON) -m venv --clear --without-pip $(@D) && $(INSTALL) $(@D) --require-hashes -r $< && touch $@
endef

.uv-venv/.ready: requirements/uv.txt
	@$(SET_UP)

.demo-venv/.ready-$(PLACE): requirements/run.txt
	@$(SET_UP)

$(PACKAGES): requirements/dev.txt
	@$(TRY_UV)
	@$(SET_UP)

$(READY): $(PACKAGES) pyproject.toml
	@$(INSTALL) .venv --no-deps --no-build-isolation -e .
	@touch $@

# The peers run on the same interpreter as FlowFabric.
.bench-venv/.ready: bench/systems/requirements.txt | $(READY)
	@$(PY) -m venv --clear .bench-venv
	@$(INSTALL) .bench-venv -r $<
	@touch $@

.site-venv/.ready-$(PLACE): requirements/site.txt
	@$(TRY_UV)
	@$(SET_UP)
