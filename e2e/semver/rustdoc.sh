#!/usr/bin/env bash
# rustdoc, with the JSON output that cargo-semver-checks reads. If cargo itself had RUSTC_BOOTSTRAP,
# it would compile all dependencies again.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --output-format=json \
    --document-private-items --document-hidden-items --cap-lints=allow
