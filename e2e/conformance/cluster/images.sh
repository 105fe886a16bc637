#!/usr/bin/env bash
# Writes the images that the tests ask for to DIR/tools/tests.tar. They are made of agnhost and of this
# machine's Debian packages, and share their layers, because unpacking is slow under emulation.
#
# usage: images.sh DIR      a run's directory, with bin/ and guest/
set -euo pipefail
cd "${1:?usage: images.sh DIR}"
PATH=$PWD/bin:$PATH
umask 022
programs=(curl dig nc.openbsd getent)
for program in "${programs[@]}"; do
    command -v "$program" >/dev/null || { echo "$program is missing: apt-get install curl bind9-dnsutils netcat-openbsd" >&2 && exit 2; }
done
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
layout=$scratch/layout
source=$(go env GOMODCACHE)/k8s.io/kubernetes@$(kubectl version --client -o json | jq -r .clientVersion.gitVersion)/test/images

fill_busybox() {
    local applet
    install -D guest/busybox "$1/bin/busybox"
    for applet in $(guest/busybox --list | grep -vx busybox); do ln -s busybox "$1/bin/$applet"; done
    install -dm1777 "$1/tmp"
    mkdir -p "$1"/{etc,root,usr/bin}
    printf '%s\n' root:x:0:0::/root:/bin/sh nobody:x:65534:65534::/:/bin/false user-defined-in-image:x:1000:1000::/:/bin/sh >"$1/etc/passwd"
    printf '%s\n' root:x:0: nogroup:x:65534: user-defined-in-image:x:1000: group-defined-in-image:x:50000:user-defined-in-image >"$1/etc/group"
}

# install_programs ROOT PROGRAM...: with their libraries.
install_programs() {
    local program library
    for program in "${@:2}"; do install -D "$(command -v "$program")" "$1/usr/bin/${program%.openbsd}"; done
    for library in $(ldd "$1"/usr/bin/* | grep -oP '/\S+(?= \(0x)' | sort -u); do install -D "$library" "$1$library"; done
}

# The shell of Debian's busybox drops variables with a hyphen in their name, and prefers its own
# applets to the programs on PATH.
fill_bash() {
    install_programs "$1" bash
    mkdir "$1/bin"
    ln -s ../usr/bin/bash "$1/bin/bash"
    ln -s ../usr/bin/bash "$1/bin/sh"
}

fill_agnhost() {
    install -D bin/agnhost "$1/agnhost"
    ln -s agnhost "$1/agnhost-2"
    install_programs "$1" "${programs[@]}"
    mkdir "$1/uploads"
    install -m644 "$source"/agnhost/porter/localhost.{crt,key} "$1/"
}

# agnhost's web server serves the root directory.
fill_nautilus() { install -m644 "$source"/nautilus/html/* "$1/"; }
fill_kitten() { install -m644 "$source"/kitten/html/* "$1/"; }

fill_nonewprivs() {
    CGO_ENABLED=0 go build -o "$1/usr/bin/nnp" "$source/nonewprivs/nnp.go"
    chmod +s "$1/usr/bin/nnp"
}

add_layer() {
    mkdir "$scratch/$1"
    "fill_$1" "$scratch/$1"
    tar -C "$scratch/$1" --owner=0 --group=0 -cf "$scratch/layer.tar" .
    umoci raw add-layer --image "$layout:base" "$scratch/layer.tar"
}

# image NAME OPTION...: the layers so far, under each of the tests' names for that image.
image() {
    local name
    grep "/$1:" "$scratch/names" | while read -r name; do
        umoci config --image "$layout:base" --tag "$name" --config.env=PATH=/usr/bin:/bin "${@:2}"
    done
}

e2e.test --list-images >"$scratch/names"
umoci init --layout "$layout"
umoci new --image "$layout:base"
add_layer busybox
image nonroot --config.user=1234 --config.cmd=sh
image pause --config.user=65535:65535 --config.entrypoint={/bin/sh,-c,'trap exit TERM; sleep 365d & wait'}
# The tests need only that it serves HTTP.
image nginx --config.cmd={/bin/sh,-c,'trap exit TERM; echo ok >/tmp/index.html; httpd -f -h /tmp & wait'}
add_layer bash
image busybox --config.cmd=sh
add_layer agnhost
image agnhost --config.entrypoint=/agnhost --config.cmd=pause
image glibc-dns-testing --config.cmd=sh
for animal in nautilus kitten; do
    add_layer $animal
    image $animal --config.entrypoint=/agnhost --config.cmd=test-webserver
done
add_layer nonewprivs
image nonewprivs --config.cmd=nnp
umoci rm --image "$layout:base"
umoci gc --layout "$layout"
mkdir -p tools
tar -C "$layout" -cf tools/tests.tar oci-layout index.json blobs
