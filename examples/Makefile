# Builds the guests of the examples, and the benchmark's, from C.
#
#   make         builds every .wasm whose source is newer
#   make check   builds all of them elsewhere and compares with the committed bytes
#
# The committed bytes come from Debian 12: apt-get install clang lld wasi-libc libclang-rt-14-dev-wasm32
# Another compiler or libc gives other bytes, so `check` is then skipped; on Debian 12 with CI=true it fails.

CLANG    ?= clang
VERSIONS  = clang-14=1:14.0.6-12 lld-14=1:14.0.6-12 wasi-libc=0.0~git20220510.9886d3d-2 libclang-rt-14-dev-wasm32=1:14.0.6-12

TARGET    = --target=wasm32-wasi --sysroot=/usr -I/usr/include/wasm32-wasi -L/usr/lib/wasm32-wasi
CFLAGS    = -std=c11 -D_GNU_SOURCE -O2 -Wall -Wextra
# --stack-first: a stack that overflows traps instead of writing over data.
LDFLAGS   = -Wl,--strip-all -Wl,--stack-first
# A printf that knows no floating point is 5 kB smaller.
LDLIBS    = -lc-printscan-no-floating-point

GUESTS    = hello/hello.wasm wordcount/count.wasm wordcount/top.wasm fractal/tile.wasm fractal/stitch.wasm pi/throw.wasm pi/sum.wasm film/frame.wasm

# Where the .wasm files go; `check` sets it to a temporary directory.
OUT       = .

# The benchmark's guest lives with the benchmark. Its stack is as large as a Rust program's.
BENCH     = ../simulation/src/real/bench
NOOP      = $(if $(filter .,$(OUT)),$(BENCH),$(OUT))/noop.wasm
NOOPFLAGS = -Wl,-z,stack-size=1048576

.PHONY: all check check-bytes
all: $(GUESTS:%=$(OUT)/%) $(NOOP)

$(OUT)/%.wasm: %.c Makefile
	@mkdir -p $(@D)
	$(CLANG) $(TARGET) $(CFLAGS) $(LDFLAGS) $< $(LDLIBS) -o $@
	@chmod a-x $@

$(OUT)/wordcount/count.wasm $(OUT)/wordcount/top.wasm: wordcount/words.h

$(NOOP): $(BENCH)/noop.c Makefile
	$(CLANG) $(TARGET) $(CFLAGS) $(LDFLAGS) $(NOOPFLAGS) $< $(LDLIBS) -o $@
	@chmod a-x $@

check:
	@grep -qsx VERSION_CODENAME=bookworm /etc/os-release || \
		exec ../.ci/skip unsupported "example guests" "they are built on Debian 12, and this is another system"; \
	for wanted in $(VERSIONS); do \
		name=$${wanted%%=*}; \
		have=$$(dpkg-query --show --showformat='$${Version}' "$$name" 2>/dev/null) || have=; \
		if [ "$$have" != "$${wanted#*=}" ]; then \
			exec ../.ci/skip missing "example guests" "they need the package $$name $${wanted#*=}; here it is $${have:-missing}"; \
		fi; \
	done; \
	$(MAKE) --no-print-directory check-bytes

check-bytes:
	@differs() { echo "differs: $$1; run make in examples/ and commit the result"; exit 1; }; \
	out=$$(mktemp -d) && trap 'rm -rf "$$out"' EXIT && \
	$(MAKE) --no-print-directory --silent CLANG=clang-14 OUT="$$out" all && \
	for guest in $(GUESTS); do \
		cmp "$$out/$$guest" "$$guest" || differs "$$guest"; \
	done && \
	{ cmp "$$out/noop.wasm" $(BENCH)/noop.wasm || differs $(BENCH)/noop.wasm; } && \
	echo "ok: $(words $(GUESTS) noop) guests are what their sources give"
