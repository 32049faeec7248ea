#!/bin/sh
# Builds the image, starts the five nodes of the compose file, writes, kills the leader, and looks whether
# the cluster goes on; with Prometheus, whether it sees all of that. Everything it made is removed.
#
#   deploy/check.sh [BINARY]          default: target/release/firn
#
# `cargo xtask compose` installs what this needs, and runs it. It runs under podman, as root, in the namespaces of
# tests/podman.sh.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
binary=${1:-$here/../target/release/firn}
[ -n "${PODMAN_RUN_FLAGS:-}" ] || exec "$here/../tests/podman.sh" "$0" "$binary"
project=firn
scratch=$(mktemp -d)
prometheus=
export FIRN_IMAGE=localhost/$project

say() { printf '%s  %s\n' "$(date +%T)" "$*"; }
fail() { say "FAILED: $*"; exit 1; }

compose() { podman-compose --podman-run-args="$PODMAN_RUN_FLAGS" -p "$project" -f "$here/compose/compose.yaml" "$@"; }
container() { echo "${project}_node$1_1"; }
# shellcheck disable=SC2086 # The variable holds several flags.
run_once() { podman run --rm --network none --no-healthcheck $PODMAN_RUN_FLAGS "$@"; }

finish() {
    status=$?
    trap - EXIT INT TERM
    [ $status -eq 0 ] || for n in 1 2 3 4 5; do podman logs --tail=30 "$(container $n)" || true; done
    rm -rf "$scratch"
    exit $status
}
trap finish EXIT INT TERM

# until WHAT SECONDS COMMAND...: repeats the command until it succeeds.
until_so() {
    what=$1 left=$(($2 * 5))
    shift 2
    until "$@"; do
        left=$((left - 1))
        [ $left -gt 0 ] || fail "$what"
        sleep 0.2
    done
}

url() { echo "http://127.0.0.1:808$1"; }
get() { curl -sf --max-time 5 "$(url "$1")/v1/keys/$2"; }
put() { curl -sf --max-time 5 -o /dev/null -X PUT --data-binary "$3" "$(url "$1")/v1/keys/$2"; }
# field NODE NAME: a number of the cluster's description.
field() { curl -sf --max-time 5 "$(url "$1")/v1/cluster" | grep -o "\"$2\":[0-9]*" | head -n 1 | cut -d: -f2; }
ready() { curl -sf --max-time 5 -o /dev/null "$(url "$1")/readyz"; }
voters() {
    curl -sf --max-time 5 "$(url "$1")/v1/cluster" | sed 's/.*"members"://' \
        | grep -o '"role":"\(leader\|voter\)"' | wc -l
}
is_cluster_of() { [ "$(voters 1)" = "$1" ]; }
# Without systemd, podman has no timer for the image's health check.
healthy() { podman healthcheck run "$(container "$1")" > /dev/null; }
has_file() { curl -sf --max-time 120 "$(url "$1")/v1/keys/file" | cmp -s - "$scratch/file"; }
# refuses TEXT FLAGS...: whether a server with these flags of podman exits, and says the text.
refuses() {
    text=$1
    shift
    ! run_once --timeout 120 -e FIRN_INSECURE=true "$@" "$FIRN_IMAGE" > "$scratch/refusal" 2>&1 \
        && grep -q "$text" "$scratch/refusal"
}

say "image"
cp "$here/docker/Dockerfile" "$scratch/"
cp "$binary" "$scratch/firn"
podman build -q --format docker --target local --build-arg BASE=localhost/base -t "$FIRN_IMAGE" "$scratch" \
    > "$scratch/build.log" 2>&1 || { cat "$scratch/build.log"; fail "the image is not built"; }
[ "$(run_once --entrypoint /usr/bin/id "$FIRN_IMAGE" -u)" = 65532 ] || fail "it runs as somebody else"
run_once --entrypoint /bin/sh "$FIRN_IMAGE" -c '[ -n "$(ls -A /etc/ssl/certs)" ]' || fail "it has no CA certificates"

say "mistakes with volumes"
echo 'data_dir = "/data"' > "$scratch/firn.toml"
chmod 0644 "$scratch/firn.toml"
refuses 'Nothing was created' -v "$scratch/firn.toml:/etc/firn.toml:ro" -e FIRN_CONFIG=/etc/firn.toml \
    || fail "the data_dir of a file is ignored: $(cat "$scratch/refusal")"
mkdir -m 0755 "$scratch/of-root"
refuses 'runs as the user firn (UID 65532' -v "$scratch/of-root:/var/lib/firn" \
    || fail "a volume of root is not explained: $(cat "$scratch/refusal")"
# shellcheck disable=SC2016 # The container's shell expands it.
run_once --user 1000:1000 --entrypoint /bin/sh "$FIRN_IMAGE" -c 'mkdir "$TMPDIR/probe"' \
    || fail "another user has no temporary directory"

say "five nodes"
compose up -d --no-build node1 node2 node3 node4 node5 > "$scratch/up.log" 2>&1 || { cat "$scratch/up.log"; fail "the nodes do not start"; }
until_so "no cluster of five voters within 120 s" 120 is_cluster_of 5
for n in 1 2 3 4 5; do until_so "node$n is not ready" 60 ready $n; done
say "five voters, all ready"

if command -v prometheus >/dev/null; then
    sed -e 's/targets: .*/targets: ["127.0.0.1:8081", "127.0.0.1:8082", "127.0.0.1:8083", "127.0.0.1:8084", "127.0.0.1:8085"]/' \
        -e 's/: 5s/: 1s/' "$here/prometheus/prometheus.yml" > "$scratch/prometheus.yml"
    cp "$here/prometheus/alerts.yml" "$scratch/"
    prometheus --config.file="$scratch/prometheus.yml" --storage.tsdb.path="$scratch/tsdb" \
        --web.listen-address=127.0.0.1:9090 > "$scratch/prometheus.log" 2>&1 &
    prometheus=$!
fi
# query EXPRESSION VALUE: whether Prometheus says so.
query() { curl -s -G --data-urlencode "query=$1" http://127.0.0.1:9090/api/v1/query | grep -q "\"value\":\[[0-9.]*,\"$2\"\]"; }
sees() { [ -z "$prometheus" ] || until_so "Prometheus does not see that $1 is $2" 30 query "$1" "$2"; }

say "writes through every node, reads through every other"
for i in $(seq 1 100); do put $((i % 5 + 1)) "k$i" "value $i" || fail "k$i was not written"; done
for i in $(seq 1 100); do
    [ "$(get $(((i + 2) % 5 + 1)) "k$i")" = "value $i" ] || fail "k$i is not what was written"
done
sees 'sum(up{job="firn"})' 5
sees 'sum(firn_raft_ready)' 5
sees 'sum(firn_raft_is_leader)' 1
for n in 1 2 3 4 5; do until_so "node$n is not healthy, says podman" 30 healthy $n; done

say "a file of 31 MiB"
head -c 31M /dev/urandom > "$scratch/file"
curl -sS --fail-with-body --max-time 120 -T "$scratch/file" "$(url 2)/v1/keys/file" || fail "the file was not written"
for n in 1 2 3 4 5; do has_file $n || fail "node$n returns another file"; done

say "keys are restored in a read-only container"
inside() { podman exec "$(container 1)" "$@"; }
if inside mkdir /tmp/probe 2> /dev/null; then fail "the container can write to /tmp"; fi
inside firn backup backups --quiet --server 127.0.0.1:8080 || fail "no backup"
inside firn restore backups --prefix k1 --ns rescued --quiet --server 127.0.0.1:8080 || fail "no restore"
[ "$(inside firn get k1 --ns rescued --server 127.0.0.1:8080)" = "value 1" ] || fail "k1 was not restored"

# Numbers are given in the order of joining: which container leads, its own page says.
leads() { curl -s --max-time 5 "$(url "$1")/metrics" | grep -q '^firn_raft_is_leader 1$'; }
leader=
for n in 1 2 3 4 5; do if leads $n; then leader=$n; fi; done
[ -n "$leader" ] || fail "nobody leads"
other=$((leader % 5 + 1))
say "node$leader leads; it is killed"
begin=$(date +%s%N)
podman kill "$(container "$leader")" >/dev/null
until_so "no write within 30 s after the leader was killed" 30 put "$other" after "still here"
took=$((($(date +%s%N) - begin) / 1000000))
say "written again $took ms after that"
for i in $(seq 1 100); do
    [ "$(get "$other" "k$i")" = "value $i" ] || fail "k$i is lost"
done
has_file "$other" || fail "the file is lost"
sees 'sum(up{job="firn"})' 4
sees 'sum(firn_raft_is_leader)' 1

say "it comes back"
podman start "$(container "$leader")" >/dev/null 2>&1
until_so "node$leader is not ready again" 60 ready "$leader"
[ "$(get "$leader" after)" = "still here" ] || fail "it lacks what was written meanwhile"
has_file "$leader" || fail "it lacks the file"
sees 'sum(firn_raft_ready)' 5
say "ok: term $(field "$leader" term), leader $(field "$leader" leader)"
