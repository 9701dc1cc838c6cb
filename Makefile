# CONTRIBUTING.md describes the targets. Each one installs only the dependencies that it needs.
PYTHON ?= python3
VENV ?= .venv
RUN := $(VENV)/bin/python
# One worker more than two cores, because many tests wait for a disk, a process or a timer.
WORKERS ?= 3
# The directory for the tests' files, if not pytest's default. pytest empties it.
BASETEMP :=
MINUTES ?= 10
FUZZ_SCALE ?= 50
# /dev/null installs the newest versions instead of the tested ones.
CONSTRAINTS ?= constraints.txt
RUNTIME := $(VENV)/.installed
TEST := $(VENV)/.installed-test
DEV := $(VENV)/.installed-dev
# The modules that tierd/native/__init__.py lists, and their seeded tests.
COMPILED := $(subst .,/,$(shell sed -n 's/^    "\(tierd\.[a-z_.]*\)",$$/\1/p' tierd/native/__init__.py))
BINARIES := $(COMPILED:=.*.so) tierd/native/*.so
COMPILED_TESTS := tests/storage/format/test_batch_walk.py tests/storage/format/test_records.py \
	tests/storage/log/test_plain_runs.py tests/storage/fs/test_group_fsync.py tests/reader/wal/test_indexed_runs.py \
	tests/query/records/test_packed_reads.py tests/query/records/test_shared_key_hashes.py \
	tests/reader/test_hashes.py tests/query/export/test_line_writer.py tests/storage/format/test_compression.py \
	tests/storage/compaction/test_offset_map.py

# Packages are installed without bytecode, which is faster. Python then caches the modules that are really imported.
unexport PYTHONDONTWRITEBYTECODE

# -X dev enables resource warnings. Its debug allocator is turned off, because it costs a sixth of the run time.
PYTEST := PYTHONMALLOC=default $(RUN) -X dev -m pytest -q --tx "$(WORKERS)*popen//python=$(RUN) -X dev" \
	--dist loadfile --no-loadscope-reorder $(if $(BASETEMP),--basetemp $(BASETEMP))

.PHONY: demo test test-python test-integration check full chaos simulate bench peers fuzz fuzz-native docs deb package \
	constraints clean

demo: $(RUNTIME)
	$(RUN) -m tierd demo --mib 256

test: $(TEST)
	$(PYTEST) -m "not integration and not full and not chaos"

test-python: $(TEST)
	TIERD_NO_EXTENSIONS=1 $(PYTEST) -m "not integration and not full and not chaos" \
		tests/query/records/test_reader.py tests/query/test_key_lookup.py tests/cli/commands/test_cat.py \
		tests/query/export/test_exporter.py tests/reader/verify/test_content_check.py tests/recovery/restore/test_restorer.py \
		tests/storage/compaction/test_cleaner.py tests/storage/format/test_segment_scan.py tests/broker/worker

# Real servers on a shared machine can fail for reasons of their own. A failed test runs once more, five tests at most,
# and both tracebacks are shown.
test-integration: $(DEV)
	$(PYTEST) -m "integration and not full and not chaos" --reruns 1 --max-suite-reruns 5 --rerun-show-tracebacks

check: $(DEV)
	$(VENV)/bin/ruff check .
	$(VENV)/bin/ruff format --check .
	$(VENV)/bin/mypy
	$(VENV)/bin/lint-imports
	$(RUN) docs/generate.py --check

full: $(DEV)
	$(RUN) -m pytest -q -m full --timeout 3600

chaos: $(DEV)
	$(RUN) -m pytest -q -m chaos --timeout 0 -n $(WORKERS) --dist worksteal

simulate: $(TEST)
	PYTHONPATH=tests $(RUN) -m simulation --minutes $(MINUTES)

bench: $(DEV)
	@$(RUN) -m bench.sections $(SECTIONS)

# Python's own allocator would hide an overrun of a small object. The interpreter does not free everything at exit.
fuzz-native: SANITIZED := $(abspath $(VENV))/sanitized
fuzz-native: $(TEST)
	rm -rf $(SANITIZED)
	CFLAGS="-g -fsanitize=address,undefined -fno-sanitize-recover=all" LDFLAGS="-fsanitize=address,undefined" \
		$(RUN) -m pip install -q --no-compile --no-deps --target $(SANITIZED) .
	LD_PRELOAD="$$(gcc -print-file-name=libasan.so) libstdc++.so.6" ASAN_OPTIONS=detect_leaks=0 PYTHONMALLOC=malloc \
		TIERD_FUZZ_SCALE=$(FUZZ_SCALE) $(RUN) .ci/sanitized.py $(SANITIZED) -q -s --timeout 7200 -m "not e2e" \
		$(COMPILED_TESTS)

fuzz: fuzz-native
	$(RUN) -m pytest -q -m full --timeout 7200 tests/protocol/test_fuzzing.py tests/broker/test_fuzz.py \
		tests/storage/format/test_legacy_fuzz.py tests/kafka_client/test_fuzz.py

peers: $(DEV)
	PYTHONPATH=tests $(RUN) -m peers $(if $(CHECKOUTS),--checkouts $(CHECKOUTS)) $(SUITES)

docs: $(RUNTIME)
	$(RUN) docs/generate.py

deb:
	PYTHON=$(PYTHON) debian/build

package: $(DEV)
	$(RUN) .ci/package.py

constraints: $(DEV)
	echo '# The versions with which tierd is tested. pip installs only the packages that it needs. Written by `make constraints`.' > constraints.txt
	$(RUN) -m pip freeze --exclude tierd >> constraints.txt

$(RUNTIME): REQUIREMENT := .
$(TEST): REQUIREMENT := .[test]
$(DEV): REQUIREMENT := .[dev]
$(DEV): INCLUDED := $(TEST)
$(RUNTIME) $(TEST) $(DEV): pyproject.toml constraints.txt setup.py $(COMPILED:=.py) tierd/native/libc.pxd
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14) and "tierd needs Python 3.14 or newer: make PYTHON=...")'
	test -x $(RUN) || $(PYTHON) -m venv $(VENV)
	rm -f $(BINARIES)
	if [ -t 1 ]; then quiet=; else quiet=-q; fi; $(RUN) -m pip install $$quiet --no-compile -c $(CONSTRAINTS) -e '$(REQUIREMENT)'
	touch $(sort $(RUNTIME) $(INCLUDED) $@)

clean:
	rm -rf $(VENV) build dist *.egg-info *.deb $(BINARIES)
