#!/bin/sh
# Runs the clients that people use through a conversation each with a server of its own:
# strings, expiry, pipelines, transactions, scans, messages, and a connection that is lost.
# Then the same with a server that has certificates and users, and a few through nginx.
#
#   tests/clients/run.sh [BINARY]
#
# BINARY is `firn` (default: target/release/firn, built if it is not there). Installs the clients
# from PyPI, npm and crates.io into a scratch directory, CLIENTS_DIR (default:
# target/clients). A client whose tools are not there is skipped, and said to be.
#
# Certificates are made, and nginx is set up, with the lines of docs/guides/secure.md and docs/reference/tls.md.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
binary=${1:-$target/release/firn}
scratch=${CLIENTS_DIR:-$target/clients}
[ -x "$binary" ] || cargo build --release -p firn --manifest-path "$root/Cargo.toml"
binary=$(cd "$(dirname "$binary")" && pwd)/$(basename "$binary")
mkdir -p "$scratch"
scratch=$(cd "$scratch" && pwd)
has() { command -v "$1" >/dev/null 2>&1; }
if [ -z "${ISOLATED:-}" ]; then
    if has python3; then
        [ -d "$scratch/python" ] || python3 -m venv "$scratch/python"
        "$scratch/python/bin/pip" install --quiet redis==8.2.1 valkey==6.2.0 \
            grpcio==1.86.1 grpcio-reflection==1.86.1 grpcio-health-checking==1.86.1
    fi
    if has node && has npm; then
        mkdir -p "$scratch/node"
        (cd "$scratch/node" && npm install --prefix . --silent --no-fund --no-audit ioredis@6.2.0 redis@6.4.0 @valkey/valkey-glide@2.6.2 >/dev/null 2>&1)
    fi
    CARGO_PROFILE_DEV_DEBUG=false cargo build --quiet --locked --manifest-path "$here/rust/Cargo.toml" \
        --target-dir "$scratch/rust"
    exec "$root/tests/isolated.sh" sh "$0" "$binary"
fi
data=$(mktemp -d "$scratch/data.XXXXXX")
server=
proxy=
stop() { # pid
    [ -z "$1" ] || { kill "$1" 2>/dev/null || true; wait "$1" 2>/dev/null || true; }
}
trap 'stop "$proxy"; stop "$server"; rm -rf "$data"' EXIT

start() { # flag of `firn serve`...
    : >"$data/ready"
    listen=
    for name in kv-json put-read v1-raw query kv-verbs auto; do listen="$listen --dialect $name=127.0.0.1:0"; done
    "$binary" serve --http 127.0.0.1:0 --resp 127.0.0.1:0 $listen --log-level error "$@" >"$data/ready" &
    server=$!
    tries=0
    until grep -q '^ready ' "$data/ready"; do
        tries=$((tries + 1))
        [ $tries -lt 300 ] || { echo "the server did not start"; exit 1; }
        sleep 0.1
    done
    port=$(sed -n 's/.* resp=[^ ]*:\([0-9]*\).*/\1/p' "$data/ready")
    http=$(sed -n 's/.* http=[^ ]*:\([0-9]*\).*/\1/p' "$data/ready")
}
failed=0
with= # what is behind the names of the clients
passed() { echo "ok       $1$with"; }
skipped() { echo "skipped  $1$with: $2"; }
judge() { # name command...
    name=$1
    shift
    if "$@" >"$data/log" 2>&1; then
        passed "$name"
    else
        echo "FAILED   $name$with"
        sed 's/^/         /' "$data/log"
        failed=1
    fi
}

# What the clients are.
if has python3; then
    python=$scratch/python/bin/python
else
    python=
fi
if has node && has npm; then
    export NODE_PATH="$scratch/node/node_modules"
    node=yes
else
    node=
fi
rust=$scratch/rust/debug

# Whoever speaks the protocol of Redis. CLIENT_CA is the file with the authority of the server, if it has
# certificates; then CLIENT_USER and CLIENT_PASSWORD say who asks, and for HTTP and gRPC also CLIENT_TOKEN, or
# CLIENT_CERT and CLIENT_KEY.
redis_clients() {
    if [ -n "$python" ]; then
        judge "redis-py" "$python" "$here/python_client.py" redis "$port"
        judge "valkey-py" "$python" "$here/python_client.py" valkey "$port"
    else
        skipped "redis-py, valkey-py" "no python3"
    fi
    if [ -n "$node" ]; then
        judge "ioredis" node "$here/ioredis_client.js" "$port"
        judge "node-redis" node "$here/node_redis_client.js" "$port"
        judge "valkey-glide" node "$here/glide_client.js" "$port"
    else
        skipped "ioredis, node-redis, valkey-glide" "no node or npm"
    fi
    judge "redis-rs" "$rust/redis-rs" "$port"
    if has redis-cli; then
        judge "redis-cli" sh "$here/redis_cli.sh" "$port"
    else
        skipped "redis-cli" "not installed"
    fi
    if has redis-benchmark; then
        judge "redis-benchmark" redis-benchmark -p "$port" "$@" -t ping,set,get,incr,mset -n 2000 -c 20 -q
        judge "redis-benchmark, pipelined" redis-benchmark -p "$port" "$@" -t set,get -n 20000 -P 16 -q
    else
        skipped "redis-benchmark" "not installed"
    fi
}
# Whoever speaks our own protocols, at $1. The rest are flags of `firn` that say who asks.
our_clients() {
    address=$1
    shift
    judge "firn" sh "$here/firn.sh" "$binary" "$address" "$@"
    judge "firn-client" "$rust/firn-client" "$address"
    if [ -n "$python" ]; then
        judge "grpcio" "$python" "$here/grpc_check.py" --server "${address#*://}"
    else
        skipped "grpcio" "no python3"
    fi
}
curls() { # argument of curl that says who asks...
    if has curl; then
        judge "curl" sh "$here/http.sh" "$http"
        judge "curl, older HTTP APIs" sh "$here/dialects.sh" "$data/ready" "$@"
    else
        skipped "curl" "not installed"
    fi
}

start --data-dir "$data/plain"
our_clients "http://127.0.0.1:$http"
curls
redis_clients
[ -z "$python" ] || judge "grpcio, while the server stops" "$python" "$here/grpc_check.py" "$binary"

if ! has openssl; then
    skipped "everything with certificates" "no openssl"
    exit $failed
fi
guide=$root/docs/guides/secure.md
docs=$root/docs/reference/tls.md
(cd "$data" && awk '/^(openssl|printf) /{on=1} on{print} on&&!/\\$/{on=0}' "$guide" "$docs" | sh -e >log 2>&1) || { cat "$data/log"; exit 1; }
export CLIENT_CA="$data/ca.crt" FIRN_CA="$data/ca.crt"

with=", through nginx"
if has nginx; then
    # The lines of the page, with addresses and files of ours.
    sites() { # port
        awk '/^```nginx$/{on=1; next} /^```$/{on=0} on' "$docs" | sed \
            -e "s|listen 443|listen 127.0.0.1:$1|" -e "s|/etc/firn/|$data/|" -e "s|127.0.0.1:8080|127.0.0.1:$http|"
    }
    mkdir "$data/nginx"
    : >"$data/nginx/log"
    front=$((20000 + $$ % 10000))
    tries=0
    until [ -n "$proxy" ] && curl -s --cacert "$CLIENT_CA" "https://localhost:$front/livez" >/dev/null; do
        tries=$((tries + 1))
        [ $tries -lt 50 ] || { echo "nginx did not start"; cat "$data/nginx/log"; exit 1; }
        if [ -z "$proxy" ] || ! kill -0 "$proxy" 2>/dev/null; then
            front=$((front + 1)) # somebody has that port
            {
                # Its workers must get at the scratch directory.
                [ "$(id -u)" != 0 ] || echo "user root;"
                echo "daemon off; pid nginx/pid; events {} http { access_log off;"
                for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path nginx/$kind;"; done
                sites $front
                echo "}"
            } >"$data/nginx/conf"
            nginx -p "$data/" -e stderr -c "$data/nginx/conf" 2>"$data/nginx/log" &
            proxy=$!
        fi
        sleep 0.1
    done
    our_clients "https://localhost:$front"
    stop "$proxy"
    proxy=
else
    skipped "firn, firn-client, grpcio" "not installed"
fi
stop "$server"

with=", with TLS and a user"
start --data-dir "$data/closed" --access-control --dialect-user old \
    --tls-cert "$data/server.crt" --tls-key "$data/server.key" --tls-client-ca "$data/ca.crt"
export CLIENT_USER=ada CLIENT_PASSWORD='a long password' CLIENT_CERT="$data/ada.crt" CLIENT_KEY="$data/ada.key"
echo "$CLIENT_PASSWORD" >"$data/ada.txt"
user() { # verb argument...
    verb=$1
    shift
    "$binary" user "$verb" "$@" --server "https://localhost:$http" \
        --user admin --password-file "$data/closed/admin-secret" --quiet
}
# CLIENT KILL, and what administrates over gRPC, need `admin`.
user set ada --new-password-file "$data/ada.txt" --grant read --grant write --grant admin --channel news
CLIENT_TOKEN=$(user token ada ci)
export CLIENT_TOKEN
our_clients "https://localhost:$http" --user ada --password-file "$data/ada.txt"
curls -u "ada:$CLIENT_PASSWORD"
redis_clients --tls --cacert "$CLIENT_CA" --user ada -a "$CLIENT_PASSWORD"
# Clients of older systems cannot say who they are: they are the user in dialect_user.
if has curl; then
    user set old --grant read --grant write
    judge "curl, older HTTP APIs, nobody named" sh "$here/dialects.sh" "$data/ready"
fi
exit $failed
