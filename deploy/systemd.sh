#!/bin/sh
# Runs what the guides say about systemd, word for word, under a systemd of its own: a Debian that is made in a
# temporary directory, started in a container without a network, and thrown away.
#
#   deploy/systemd.sh [DIRECTORY]          what `cargo xtask package` made; default: target/package
#
# Needs root and the Debian packages systemd-container and debootstrap.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
packages=$(cd "${1:-$here/../target/package}" && pwd)
for command in debootstrap systemd-nspawn; do
    command -v $command > /dev/null || { echo "$command is missing: apt-get install systemd-container debootstrap" >&2; exit 1; }
done
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 1' HUP INT TERM
root=$scratch/root

echo "Debian"
debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,openssl,iproute2 bookworm "$root" > "$scratch/log" 2>&1 ||
    { tail "$scratch/log" >&2; exit 1; }

# block PAGE TEXT: the example of a page that has this text.
block() {
    awk -v text="$2" '
        /^```/ { if (inside && found) { printf "%s", lines; shown = 1; exit } inside = !inside; lines = ""; found = 0; next }
        inside { lines = lines $0 "\n"; if (index($0, text)) found = 1 }
        END { exit !shown }' "$here/../docs/$1.md" || { echo "docs/$1.md has no example with: $2" >&2; exit 1; }
}

mkdir -p "$root/clone/target/dist" "$root/clone/deploy" "$root/test"
cp -r "$here/systemd" "$root/clone/deploy/"
tar -xzf "$packages"/firn-*.tar.gz -C "$scratch"
cp "$scratch"/firn-*/bin/firn "$root/clone/target/dist/"
cp "$packages"/firn_*.deb "$root/test/firn.deb"
block guides/systemd 'useradd --system' > "$root/test/install"
block guides/deploy-cluster 'peer_addr = ' > "$root/test/node.toml"
block guides/deploy-cluster '-keyout peer-ca.key' > "$root/test/peer-authority"
block guides/deploy-cluster '-keyout node1.key' > "$root/test/node-certificate"
block guides/secure '-keyout ca.key' > "$root/test/authority"
block guides/secure '-keyout server.key' > "$root/test/server-certificate"

cat > "$root/test/run" <<'EOS'
set -eu
cd /test
PATH=/usr/local/bin:$PATH
trap '[ $? = 0 ] || { journalctl --no-pager --quiet --lines 60 --unit "firn*"; cat openssl; }' EXIT
> openssl
ready() {
    for _ in $(seq 100); do firn health --quiet "$@" 2> /dev/null && return; sleep 0.2; done
    echo "the server is not ready: $*" >&2
    exit 1
}
# It stores something, and has it after a stop and after a restart.
main_job() {
    ready
    [ "$(systemctl show --property User --value firn)" = firn ]
    firn put greeting "$1"
    systemctl stop firn
    if firn health --quiet 2> /dev/null; then echo "it answers after a stop" >&2; exit 1; fi
    systemctl start firn; ready
    [ "$(firn get greeting)" = "$1" ]
    systemctl restart firn; ready
    [ "$(firn get greeting)" = "$1" ]
    # It has no certificates to read again: the signal ends it, and systemd starts it again.
    before=$(systemctl show --property MainPID --value firn)
    systemctl kill -s HUP firn
    for _ in $(seq 50); do
        now=$(systemctl show --property MainPID --value firn)
        [ "$now" = 0 ] || [ "$now" = "$before" ] || break
        sleep 0.2
    done
    ready
    [ "$(firn get greeting)" = "$1" ]
    if journalctl --no-pager --unit firn | grep -E ' (WARN|ERROR) '; then
        echo "the log warns of something" >&2
        exit 1
    fi
}

echo "the steps by hand"
(cd /clone && sh -eu /test/install)
systemd-analyze verify firn.service
main_job 'by hand'
systemctl disable --now --quiet firn
rm /etc/systemd/system/firn.service /usr/local/bin/firn
rm -r /etc/firn
systemctl daemon-reload
hash -r

echo "the package for Debian"
dpkg -i firn.deb > /dev/null
systemd-analyze verify firn.service
systemctl enable --now --quiet firn
ready
# The same directory.
[ "$(firn get greeting)" = 'by hand' ]
main_job 'by the package'
systemctl disable --now --quiet firn

echo "three nodes with certificates"
sh -eu authority 2>> openssl
sh -eu peer-authority 2>> openssl
for n in 1 2 3; do
    ip address add 10.0.0.$n/32 dev lo
    of_node() { sed "s/node1/node$n/g; s/10\.0\.0\.1/10.0.0.$n/g; s/IP:127\.0\.0\.1/&,IP:10.0.0.$n/" "$1"; }
    # Each machine has its own /etc/firn and /var/lib/firn: here, those with its number.
    unit=firn$n etc=/etc/firn$n
    sed "s,/etc/firn,$etc,g; s,/var/lib/firn,/var/lib/$unit,g; s,^\(.*Directory\)=firn,\1=$unit," \
        /usr/lib/systemd/system/firn.service > /etc/systemd/system/$unit.service
    mkdir -p $etc
    of_node server-certificate | sh -eu 2>> openssl
    of_node node-certificate | sh -eu 2>> openssl
    echo 'a secret of this cluster' > join.txt
    cp join.txt ca.crt peer-ca.crt server.crt server.key node$n.crt node$n.key $etc
    chown -R firn $etc
    of_node node.toml > $etc/firn.toml
    [ $n = 1 ] && sed -i 's/^join = .*/init_cluster = true/' $etc/firn.toml
    [ $n = 2 ] && sed -i 's/^join = .*/join = "10.0.0.1:8080,10.0.0.3:8080"/' $etc/firn.toml
    [ $n = 3 ] && sed -i 's/^join = .*/join = "10.0.0.1:8080,10.0.0.2:8080"/' $etc/firn.toml
    sed -i "s,/etc/firn/,$etc/,; 1i data_dir = \"/var/lib/$unit/data\"\nresp = \"off\"" $etc/firn.toml
done
systemctl daemon-reload
at() { echo "--server https://10.0.0.$1:8080 --ca ca.crt --user admin --password-file /var/lib/firn$1/data/admin-secret"; }
for n in 1 2 3; do
    systemctl start firn$n
    ready --server https://10.0.0.$n:8080 --ca ca.crt
done
firn put greeting 'by a node' $(at 2)
systemctl restart firn3
ready --server https://10.0.0.3:8080 --ca ca.crt
[ "$(firn get greeting $(at 3))" = 'by a node' ]
for _ in $(seq 50); do
    firn cluster status $(at 1) > status
    [ "$(grep -c ' voter ' status)" != 2 ] || break
    sleep 0.2
done
cat status
[ "$(grep -c ' voter ' status)" = 2 ]

echo "new certificates at a SIGHUP"
n=1
of_node server-certificate | sh -eu 2>> openssl
cp server.crt server.key /etc/firn1
print_of() { openssl x509 -noout -fingerprint "$@"; }
served() { openssl s_client -connect 10.0.0.1:8080 < /dev/null 2> /dev/null | print_of; }
[ "$(served)" != "$(print_of -in server.crt)" ]
systemctl kill -s HUP firn1
for _ in $(seq 50); do
    [ "$(served)" != "$(print_of -in server.crt)" ] || break
    sleep 0.2
done
[ "$(served)" = "$(print_of -in server.crt)" ]
[ "$(firn get greeting $(at 1))" = 'by a node' ]

echo "the package is removed"
dpkg -r firn > /dev/null
[ -e /var/lib/firn/data ]
[ ! -e /usr/bin/firn ]
echo passed > /test/outcome
EOS

cat > "$root/etc/systemd/system/test.service" <<'EOS'
[Service]
Type=oneshot
ExecStart=/bin/sh /test/run
ExecStopPost=/usr/bin/systemctl poweroff
StandardOutput=file:/test/output
StandardError=inherit
EOS
ln -s ../test.service "$root/etc/systemd/system/multi-user.target.wants/test.service"

# Where systemd does not run outside it cannot look after the container.
[ -d /run/systemd/system ] || unmanaged="--register=no --keep-unit"
timeout --foreground 600 systemd-nspawn ${unmanaged:-} --quiet --boot --private-network --console=pipe --directory "$root" \
    > "$scratch/log" 2>&1 < /dev/null || tail -n 40 "$scratch/log" >&2
cat "$root/test/output"
[ -e "$root/test/outcome" ]
