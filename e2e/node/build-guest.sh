#!/usr/bin/env bash
# Prints the directory of the guest: root.img, vmlinuz, initrd, ssh-key, iptables.tar and a static busybox.
# It is built on first use from the Debian 12 mirror that apt uses, and again when this script changes.
set -euo pipefail

suite=bookworm
packages=(systemd systemd-sysv udev dbus kmod procps openssh-server iproute2 iptables conntrack socat rsync
    containerd runc containernetworking-plugins busybox-static)
# Debian's mirrors keep only the latest revision of a package, so these pin the upstream versions.
pinned=(systemd=252 containerd=1.6.20 runc=1.1.5)

out=${SLUICE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/sluice}/guest-$(sha256sum <"$0" | cut -c-16)
root=$out/tree

# Package scripts must not reach this machine's mounts, network or processes.
in_root() {
    unshare --mount --net --pid --ipc --uts --fork chroot "$root" "$@"
}

# write PATH LINE...
write() {
    mkdir -p "$(dirname "$root$1")"
    printf '%s\n' "${@:2}" >"$root$1"
}

install_packages() {
    local mirror pin version
    # shellcheck disable=SC2016 # apt expands it
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Release: $suite" "Origin: Debian" | sed -n 1p)
    [ -n "$mirror" ] || { echo "apt has no Debian 12 packages: use Debian 12, and run apt-get update" && exit 1; }
    debootstrap --foreign --force-check-gpg --variant=minbase --include="$(IFS=, && echo "${packages[*]}")" $suite "$root" "$mirror"
    write /etc/dpkg/dpkg.cfg.d/fast force-unsafe-io 'path-exclude=/usr/share/'{doc,locale,man}'/*'
    in_root /debootstrap/debootstrap --second-stage
    rm -f "$root"/var/cache/apt/archives/*.deb
    for pin in "${pinned[@]}"; do
        # shellcheck disable=SC2016 # dpkg expands it
        version=$(in_root dpkg-query --show --showformat '${Version}' "${pin%=*}")
        [[ $version == "${pin#*=}"[!0-9]* ]] || { echo "the mirror has ${pin%=*} $version, not ${pin#*=}" && exit 1; }
    done
}

# Installing the package would build a full initramfs, which takes minutes. This one only mounts the disk.
install_kernel() {
    local package module
    package=$(grep -om1 'linux-image-6\.1\.[^ ]*' < <(apt-cache depends linux-image-cloud-amd64))
    apt-get -o APT::Sandbox::User=root download "$package"
    dpkg-deb --fsys-tarfile "$package"_*.deb | tar -xC "$root" --keep-directory-symlink
    rm "$package"_*.deb
    mv "$root"/boot/vmlinuz-* vmlinuz
    in_root depmod "${package#linux-image-}"

    mkdir -p initramfs/{dev,disk}
    cp "$root/bin/busybox" .
    cp busybox initramfs/
    echo '#!/busybox sh' >initramfs/init
    for module in $(in_root modprobe --set-version "${package#linux-image-}" --show-depends --all virtio_pci virtio_blk ext4 |
        awk '/^insmod/ && !listed[$2]++ { print $2 }'); do
        cp "$root$module" initramfs/
        echo "/busybox insmod /$(basename "$module")" >>initramfs/init
    done
    printf '%s\n' '/busybox mount -t devtmpfs devtmpfs /dev' \
        'while ! /busybox mount -t ext4 /dev/vda /disk; do /busybox sleep 1; done' \
        'exec /busybox switch_root /disk /sbin/init' >>initramfs/init
    chmod +x initramfs/init
    (cd initramfs && find . | ./busybox cpio -o -H newc) >initrd
}

# For kube-proxy's image.
export_iptables() {
    local files=(/usr/sbin/xtables-nft-multi /usr/lib/x86_64-linux-gnu/xtables) libraries
    libraries=$(in_root find "${files[@]}" -type f -exec ldd {} + | grep -oP '/\S+(?= \(0x)' | sort -u)
    in_root tar --dereference -c "${files[@]}" --files-from=- <<<"$libraries" >iptables.tar
}

configure() {
    local unit
    write /etc/hostname node
    write /etc/hosts '127.0.0.1 localhost'
    write /etc/resolv.conf
    write /etc/systemd/network/eth0.network '[Match]' Name=eth0 '[Network]' Address=10.77.0.2/24 Gateway=10.77.0.1 LinkLocalAddressing=no
    ssh-keygen -q -t ed25519 -N '' -C '' -f ssh-key
    write /etc/ssh/authorized_keys "$(cat ssh-key.pub)"
    write /etc/ssh/sshd_config.d/test.conf 'AuthorizedKeysFile /etc/ssh/authorized_keys' 'UsePAM no'
    in_root systemctl enable systemd-networkd.service
    # containerd starts once it has its configuration. The rest would only take CPU time.
    in_root systemctl disable containerd.service
    for unit in getty.target timers.target e2scrub_reap.service systemd-networkd-wait-online.service; do
        in_root systemctl mask $unit
    done
}

mkdir -p "$(dirname "$out")"
exec 9>"$out.lock"
flock 9
if [ ! -e "$out/root.img" ]; then
    echo "building the guest in $out; see build.log there" >&2
    rm -rf --one-file-system "$out"
    mkdir "$out"
    cd "$out"
    {
        install_packages
        install_kernel
        export_iptables
        configure
        mkfs.ext4 -q -d "$root" unfinished.img 8G
        rm -rf --one-file-system "$root" initramfs
        mv unfinished.img root.img
    } >build.log 2>&1
fi
echo "$out"
