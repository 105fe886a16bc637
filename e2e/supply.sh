#!/usr/bin/env bash
# What is shipped, and what it is made of.
#
#   supply.sh audit       the default build against RustSec's advisories; ADVISORIES= names a copy of their
#                         database where it cannot be fetched
#   supply.sh dist        HEAD's binary, its bill of materials (CycloneDX), an archive of both with the
#                         deployment files, an OCI image archive, the packaged chart and their digests, in
#                         target/dist. SLUICE= packs that binary instead, without a bill of materials
#   supply.sh reproduce   HEAD once more in another folder: the same bytes as in target/dist, or it fails
#
# The same bytes take the same Rust and C toolchains, which target/dist/TOOLCHAIN names, and for the
# image the same Debian packages.
set -euo pipefail
cd "$(dirname "$0")/.."
DIST=$PWD/target/dist
SLUICE=${SLUICE:+$(realpath -e "$SLUICE")}
TOOLS=${SLUICE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/sluice}/tools
PATH=$PATH:$TOOLS/bin

# A subcommand of cargo's: the one that is installed, else this version.
need() {
    command -v "$1" >/dev/null || cargo install --locked --debug --root "$TOOLS" "$1@$2"
}

# The manual promises that the binary $1 starts with RHEL 9's glibc. A named version, such as
# GLIBC_ABI_DT_RELR, sorts after all numbers and fails too.
check_glibc() {
    local promised=GLIBC_2.34 needed
    needed=$(objdump --private-headers "$1" | awk '$NF ~ /^GLIBC_/ { print $NF }' | sort --version-sort | tail -1)
    if ! printf '%s\n' "$needed" $promised | sort --version-sort --check=quiet; then
        echo "$1 needs $needed, but a release must run with $promised; build on Debian 12, or find the symbol with objdump -T" >&2
        exit 1
    fi
}

# Packs the release that was built into the folder $1 with what it takes to deploy it.
archive() {
    local out=$1 name
    name=$("$out/sluice" version | cut -d' ' -f1,2 | tr ' ' -)-linux-$(uname -m)
    mkdir -p "$name/config"
    cp -r "$out/sluice" LICENSE README.md docs "$name/"
    [ -n "$SLUICE" ] || cp "$out/sluice.cdx.json" "$name/"
    cp -r config/deploy config/examples config/REFERENCE.md "$name/config/"
    # What the manual links to.
    find CHANGELOG.md gateway metastore \( -name CHANGELOG.md -o -name DESIGN.md -o -name METRICS.md -o -name openapi.yaml \) -exec cp --parents -t "$name" {} +
    "$out/sluice" schema --out "$name/config/deploy/schemas"
    tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX \
        -c "$name" | gzip -n >"$out/$name.tar.gz"
    e2e/image.sh sluice "$out/sluice" "$out/$name.oci.tar"
    "$(SLUICE_EXPECT_TOOLS=1 .ci/tool.sh helm)" package config/deploy/helm/sluice --destination "$out" >/dev/null
}

# Builds what is committed into the folder $1, with no path and no time of this machine in it.
build() {
    local out=$1 crates=${CARGO_HOME:-$HOME/.cargo}
    [ -n "$SLUICE" ] || need cargo-cyclonedx 0.5.10
    # Before the build, so that a missing tool costs no time.
    .ci/tool.sh umoci >/dev/null
    SLUICE_EXPECT_TOOLS=1 .ci/tool.sh helm >/dev/null
    SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
    SLUICE_REVISION=$(git rev-parse --short=12 HEAD)
    export SOURCE_DATE_EPOCH SLUICE_REVISION CARGO_TARGET_DIR=$WORK/target CARGO_INCREMENTAL=0
    export RUSTFLAGS="--remap-path-prefix=$WORK=/sluice --remap-path-prefix=$crates=/cargo"
    export CFLAGS="-ffile-prefix-map=$WORK=/sluice -ffile-prefix-map=$crates=/cargo"
    git archive HEAD | tar -xC "$WORK"
    cd "$WORK"
    mkdir -p "$out"
    rm -f "$out"/{SHA256SUMS,TOOLCHAIN,sluice.cdx.json,sluice-*}
    if [ -n "$SLUICE" ]; then
        [ "$SLUICE" -ef "$out/sluice" ] || cp "$SLUICE" "$out/sluice"
    else
        cargo cyclonedx --quiet --format json --spec-version 1.5 --describe binaries
        sed "s|$WORK|/sluice|g" gateway/sluice_bin.cdx.json >"$out/sluice.cdx.json"
        cargo build --locked --release --bin sluice
        cp target/release/sluice "$out/"
        { rustc --version && cc --version | sed -n 1p; } >"$out/TOOLCHAIN"
    fi
    check_glibc "$out/sluice"
    archive "$out"
    cd "$out"
    sha256sum sluice* | tee SHA256SUMS
}

# Writes $WORK/Cargo.lock without the optional TiKV client and what only it needs.
without_tikv() {
    git ls-files -z | tar --null -cT - | tar -xC "$WORK"
    find "$WORK" -name Cargo.toml -exec sed -i -E '/^tikv-client = /d; s/"dep:tikv-client"(, )?//' {} +
    cargo update --quiet --workspace --manifest-path "$WORK/Cargo.toml"
}

WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT
case ${1:-} in
audit)
    need cargo-audit 0.22.1
    without_tikv
    cargo audit --deny warnings --file "$WORK/Cargo.lock" ${ADVISORIES:+--no-fetch --db "$ADVISORIES"}
    echo "With the tikv feature, which is not in a release:"
    cargo audit ${ADVISORIES:+--no-fetch --db "$ADVISORIES"} || true
    ;;
dist) build "$DIST" ;;
reproduce)
    [ -f "$DIST/SHA256SUMS" ] || { echo "nothing to compare with: run \`make dist\` first" >&2 && exit 1; }
    build "$DIST/again"
    sha256sum --check "$DIST/SHA256SUMS"
    ;;
*) echo "usage: $0 audit | dist | reproduce" >&2 && exit 2 ;;
esac
