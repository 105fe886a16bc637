#!/usr/bin/env bash
# Writes OCI image archives with umoci. It needs no container engine, base image or privileges.
#
# usage: image.sh sluice BINARY ARCHIVE               the image localhost/sluice:VERSION
#        image.sh pack DIR NAME ARCHIVE [OPTION]...   DIR as one layer, with options of `umoci config`
#
# The same files and SOURCE_DATE_EPOCH give the same bytes.
set -euo pipefail
repo=$(realpath "$(dirname "$0")/..")
created=@${SOURCE_DATE_EPOCH:-0}
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

stable_tar() {
    tar --sort=name --mtime="$created" --owner=0 --group=0 --numeric-owner "$@"
}

pack() {
    local umoci timestamp image=$scratch/layout:$2
    umoci=$("$repo/.ci/tool.sh" umoci)
    timestamp=$(date -u -d "$created" +%FT%TZ)
    stable_tar -C "$1" -cf "$scratch/layer.tar" .
    "$umoci" init --layout "$scratch/layout"
    "$umoci" new --image "$image"
    "$umoci" raw add-layer --history.created "$timestamp" --image "$image" "$scratch/layer.tar"
    "$umoci" config --no-history --image "$image" --created "$timestamp" "${@:4}"
    "$umoci" gc --layout "$scratch/layout"
    stable_tar --mode=u=rwX,go=rX -C "$scratch/layout" -cf "$3" oci-layout index.json blobs
}

# The libraries are Debian's of this machine. The image has no ld.so.cache, so its loader would not
# find the copy that another compiler has installed in its own directory.
sluice_image() {
    local root=$scratch/files version libraries library package
    umask 022
    version=$("$1" version | cut -d' ' -f2)
    install -D "$1" "$root/usr/local/bin/sluice"
    # The chart gives a hostPath to the gateway's user with it.
    install -D "$(command -v chown)" "$root/usr/bin/chown"
    libraries=$(LD_LIBRARY_PATH=/lib/$(uname -m)-linux-gnu ldd "$root/usr/local/bin/sluice" "$root/usr/bin/chown" 2>&1)
    # ldd succeeds even if a library or one of its versions is missing.
    if grep 'not found' <<<"$libraries" >&2; then
        echo "$1 needs more than Debian's libraries provide; build with those" >&2 && exit 1
    fi
    libraries=$(grep -oP '/\S+(?= \(0x)' <<<"$libraries" | sort -u)
    for library in $libraries; do
        [[ $library == /lib* ]] || { echo "$1 needs $library, which the image could not load; build with Debian's libraries" >&2 && exit 1; }
        install -D "$library" "$root$library"
    done
    install -Dm644 "$repo/LICENSE" "$root/usr/share/doc/sluice/LICENSE"
    for package in libc6 libgcc-s1 coreutils tzdata; do
        install -Dm644 "/usr/share/doc/$package/copyright" "$root/usr/share/doc/$package/copyright"
    done
    # For changeWindow guards.
    tar -C /usr/share --exclude=zoneinfo/{localtime,posix,right} -c zoneinfo | tar -xC "$root/usr/share"
    install -dm1777 "$root/tmp"
    # The user is numeric, so that a kubelet can verify runAsNonRoot.
    pack "$root" "localhost/sluice:$version" "$2" --config.user=65532:65532 --config.env=PATH=/usr/local/bin:/usr/bin \
        --config.exposedports={8443,9443}/tcp --config.entrypoint=/usr/local/bin/sluice \
        --config.cmd={run,--config,/etc/sluice/sluice.yaml}
}

if [ "${1:-}" = sluice ] && [ $# = 3 ]; then
    sluice_image "$2" "$3"
elif [ "${1:-}" = pack ] && [ $# -ge 4 ]; then
    pack "${@:2}"
else
    echo "usage: image.sh sluice BINARY ARCHIVE | pack DIR NAME ARCHIVE [OPTION]..." >&2
    exit 2
fi
