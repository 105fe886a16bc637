# shellcheck shell=bash
# The images that kubeadm would pull, under their names in registry.k8s.io. Unpacking is slow under
# emulation, so an image has only a link to its program, on the disk of tools that every container mounts.
: "${here:?}"

# version_of KUBEADM
version_of() {
    "$1" version -o short
}

# pack_image IMAGE VERSION
pack_image() {
    local name=${1##*/} options=() tool
    local program=${name%:*} root=images/$2/${name%:*}
    mkdir -p "$root/usr/local/bin"
    case $program in
    # addons.yaml has the DNS.
    coredns) return ;;
    pause)
        # Only the Job of `kubeadm upgrade` runs it, and that must end.
        cp guest/busybox "$root/"
        echo '#!/busybox sh' | install /dev/stdin "$root/pause"
        options=(--config.entrypoint=/pause)
        ;;
    kube-proxy)
        tar -xf guest/iptables.tar -C "$root"
        for tool in {iptables,ip6tables}{,-save,-restore}; do ln -s xtables-nft-multi "$root/usr/sbin/$tool"; done
        ;;
    # conda-forge's builds use no library, but need the loader.
    *) tar -xf guest/iptables.tar -C "$root" lib64 ;;
    esac
    ln -s "/opt/tools/$2/$program" "$root/usr/local/bin/"
    "$here/../image.sh" pack "$root" "$1" "tools/$2/$program.tar" --config.env={PATH=/usr/local/bin:/usr/sbin,GOGC=400} "${options[@]}"
}

# Puts the programs and images of both versions on the disk of tools.
pack_images() {
    local kubeadm version images image
    for kubeadm in old-kubeadm kubeadm; do
        version=$(version_of $kubeadm)
        mkdir -p "tools/$version"
        cp -L bin/etcd "$(dirname "$(realpath bin/$kubeadm)")"/{kubeadm,kubelet,kube-{apiserver,controller-manager,scheduler,proxy}} "tools/$version/"
        images=$($kubeadm config images list --kubernetes-version "$version" 2>>kubeadm.log)
        for image in $images; do pack_image "$image" "$version"; done
    done
}

mount_tools_in_containers() {
    guest ctr oci spec |
        jq '.mounts += [{destination: "/opt/tools", source: "/opt/tools", type: "bind", options: ["bind", "ro"]}] | del(.process.rlimits)' |
        guest 'cat >/etc/containerd/base.json'
    guest bash -e <<<'
        sed -i "/^runtime_type/a base_runtime_spec = \"/etc/containerd/base.json\"" /etc/containerd/config.toml
        systemctl restart containerd'
}

# import_images VERSION PROGRAM...: stands in for the pulls.
import_images() {
    printf '%s\n' "${@:2}" | guest xargs -I @ ctr -n k8s.io images import "/opt/tools/$1/@.tar" >/dev/null
}

# install_version VERSION PROGRAM...: stands in for the package manager.
install_version() {
    local program
    for program in "${@:2}"; do guest ln -sf "/opt/tools/$1/$program" /usr/local/bin/; done
}
