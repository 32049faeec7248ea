#!/bin/sh
# Installs what `cargo xtask package` made, each by itself, and has it store something, stop, start and answer.
#
#   deploy/packages.sh DIRECTORY GLIBC DEBIAN
#
# `cargo xtask test-packages` runs this. GLIBC is a conda environment with the oldest C library, and DEBIAN an archive
# of a minimal Debian. Needs root and buildah. On macOS, only the tarball in DIRECTORY is tested.
set -eu

packages=$(cd "${1:?run cargo xtask test-packages}" && pwd)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# main_job FIRN SERVE...: writes through a server, and reads from the next one.
cat > "$scratch/main_job" <<'EOF'
set -eu
firn=$1
shift
export FIRN_HTTP=127.0.0.1:18099 FIRN_RESP=off FIRN_LOG_LEVEL=error
trap 'kill $pid 2>/dev/null' EXIT
served() {
    "$@" > /dev/null &
    pid=$!
    for _ in $(seq 100); do "$firn" health --quiet --server $FIRN_HTTP 2>/dev/null && return; sleep 0.1; done
    echo "the server is not ready" >&2
    exit 1
}
served "$@"
"$firn" put greeting 'hello, world' --server $FIRN_HTTP
kill $pid; wait $pid
served "$@"
[ "$("$firn" get greeting --server $FIRN_HTTP)" = 'hello, world' ]
kill $pid; wait $pid
trap - EXIT
EOF

echo "tarball"
mkdir "$scratch/tar"
tar -xzf "$packages"/firn-*.tar.gz -C "$scratch/tar"
firn=$(echo "$scratch"/tar/*/bin/firn)
(cd "$scratch" && sh main_job "$firn" "$firn" serve)
[ -s "$(dirname "$firn")/../man/man1/firn.1" ]
[ -s "$(dirname "$firn")/../prometheus/alerts.yml" ]
[ -s "$(dirname "$firn")/../grafana/firn.json" ]
[ "$(uname)" = Linux ] || exit 0

glibc=${2:?run cargo xtask test-packages}
debian=${3:?run cargo xtask test-packages}
loader=$(echo "$glibc"/*-conda-linux-gnu/sysroot/lib64/ld-linux-*.so.?)
echo "tarball, with $("$loader" --version | head -n 1)"
mkdir "$scratch/oldest"
(cd "$scratch/oldest" && sh ../main_job "$firn" "$loader" --library-path "${loader%/*}:$glibc/lib" "$firn" serve)

# Needs no daemon, no registry and no container runtime, and stores nothing outside the scratch directory.
buildah() {
    BUILDAH_ISOLATION=chroot command buildah --storage-driver vfs --root "$scratch/images" --runroot "$scratch/run" "$@"
}
container=$(buildah from scratch)
buildah add --quiet "$container" "$debian" /
buildah config --env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin "$container"
buildah commit --quiet "$container" localhost/base > /dev/null

echo "package for Debian"
cp "$packages"/firn_*.deb "$scratch/firn.deb"
cat > "$scratch/install" <<'EOF'
set -eu
dpkg -i /firn.deb > /dev/null
[ -s /usr/share/firn/prometheus/alerts.yml ]
[ -s /usr/share/firn/grafana/firn.json ]
command=$(sed -n 's/^ExecStart=//p' /usr/lib/systemd/system/firn.service)
cd /var/lib/firn
su -s /bin/sh firn -c "sh /main_job firn $command"
[ -e /var/lib/firn/data ]
dpkg -r firn > /dev/null
[ -e /var/lib/firn/data ] && ! [ -e /usr/bin/firn ]
EOF
buildah copy --quiet --chmod 0644 "$container" "$scratch/firn.deb" "$scratch/main_job" "$scratch/install" /
buildah run "$container" sh /install

echo "image"
buildah build --quiet --pull-never --format docker --build-arg BASE=localhost/base --target local \
    --tag localhost/firn "$packages/image" > /dev/null
container=$(buildah from --pull-never localhost/firn)
template='{{range .Docker.Config.Entrypoint}}{{.}} {{end}}{{range .Docker.Config.Cmd}}{{.}} {{end}}'
command=$(buildah inspect --type image --format "$template" localhost/firn)
buildah copy --quiet --chmod 0644 "$container" "$scratch/main_job" /
buildah run "$container" sh -ec "[ \$(id -u) = 65532 ]; sh /main_job firn $command; [ -d /var/lib/firn/data ]"
echo "all three are installed and do their work"
