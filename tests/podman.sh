#!/bin/sh
# Runs a command with a podman of its own: podman.sh COMMAND...
#
# A check must not touch the machine's containers, ports or firewall, and must leave nothing behind. So the command
# runs in new network, mount and PID namespaces, with only loopback and an empty store of images. When it ends, the
# kernel kills every container. Needs root.
#
# The command finds PODMAN_RUN_FLAGS set, and must pass them to each `podman run`. No registry can be reached, so the
# image localhost/base is made of this machine's own shell and libraries.
set -eu

# What the Dockerfile and the checks run in a container.
BASE_PROGRAMS="sh cat chmod chown id ls mkdir rm"

write_configuration() {
    cat > "$scratch/storage.conf" <<EOF
[storage]
driver = "overlay"
graphroot = "$scratch/storage"
runroot = "/run/containers"
EOF
    # crun refuses a machine with both versions of cgroups, and the other defaults need systemd.
    cat > "$scratch/containers.conf" <<EOF
[containers]
default_ulimits = ["nofile=1024:20000", "nproc=4096:4096"]
http_proxy = false
log_driver = "k8s-file"

[network]
network_backend = "netavark"
network_config_dir = "$scratch/networks"

[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
pull_policy = "never"
runtime = "runc"
EOF
    echo "nameserver 127.0.0.1" > "$scratch/resolv.conf"
}

import_base_image() {
    base=$scratch/base
    mkdir -p "$base/usr/bin" "$base/etc/ssl/certs" "$base/tmp"
    chmod 1777 "$base/tmp"
    ln -s usr/bin "$base/bin"
    for program in $BASE_PROGRAMS; do
        cp "/bin/$program" "$base/usr/bin/"
    done
    # The libraries of those programs, and the ones that a Rust program needs besides.
    ldd "$base"/usr/bin/* | grep -o '/[^ ]* (' | cut -d ' ' -f 1 > "$scratch/libraries"
    ldconfig -p | grep -E '/lib(gcc_s|m|dl|pthread|rt)\.so\.[0-9]+$' | grep -o '/.*' >> "$scratch/libraries"
    sort -u "$scratch/libraries" | xargs cp --parents --dereference --target-directory "$base"
    cp /etc/ssl/certs/ca-certificates.crt "$base/etc/ssl/certs/"
    echo "root:x:0:0::/:/bin/sh" > "$base/etc/passwd"
    echo "root:x:0:" > "$base/etc/group"
    tar -C "$base" -cf "$scratch/base.tar" .
    podman import --quiet --change 'ENV PATH=/usr/local/bin:/usr/bin' "$scratch/base.tar" localhost/base > /dev/null
}

# The second half of this script, inside the namespaces.
if [ -n "${PODMAN_SCRATCH:-}" ]; then
    scratch=$PODMAN_SCRATCH
    ip link set lo up
    for dir in /run /dev/shm /var/lib/containers; do
        mkdir -p "$dir"
        mount -t tmpfs tmpfs "$dir"
    done
    # With systemd-resolved, the file is a link into /run, which is empty now.
    resolver=$(readlink -m /etc/resolv.conf)
    if [ ! -e "$resolver" ]; then
        install -D /dev/null "$resolver"
    fi
    mount --bind "$scratch/resolv.conf" "$resolver"
    import_base_image
    exec "$@"
fi

scratch=$(mktemp -d)
cgroup=firn-podman-$$

clean_up() {
    # Cgroups outlive the namespaces. Version 1 has a tree for each controller.
    for dir in /sys/fs/cgroup/"$cgroup" /sys/fs/cgroup/*/"$cgroup"; do
        if [ -d "$dir" ]; then
            find "$dir" -depth -type d -exec rmdir {} +
        fi
    done
    rm -rf "$scratch"
}
trap clean_up EXIT
trap 'exit 1' INT TERM

write_configuration
export PODMAN_SCRATCH="$scratch"
export CONTAINERS_CONF="$scratch/containers.conf"
export CONTAINERS_STORAGE_CONF="$scratch/storage.conf"
export BUILDAH_ISOLATION=chroot
# Unlike Docker, podman would give a read-only container a writable /tmp.
export PODMAN_RUN_FLAGS="--cgroup-parent=/$cgroup --read-only-tmpfs=false"
# catatonit reaps the processes that podman leaves to the first one.
unshare --net --mount --pid --fork --mount-proc --kill-child catatonit -- "$0" "$@"
