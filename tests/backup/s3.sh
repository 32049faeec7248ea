#!/bin/sh
# Runs a command beside a server that speaks S3, with an empty bucket:
#
#   tests/backup/s3.sh cargo xtask object-store
#
# The command finds the bucket's address in FIRN_TEST_BUCKET, and endpoint and credentials in the variables of Amazon's
# tools. Without a command these are printed, and the server runs until it is interrupted.
#
# The server is moto from PyPI, see s3.py. It is installed once into S3_DIR (default: target/s3). S3_PORT is the first
# port to try (default: 22100).
set -eu
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
scratch=${S3_DIR:-${CARGO_TARGET_DIR:-$root/target}/s3}
python=$scratch/venv/bin/python
if ! "$python" -c 'import moto.server' 2>/dev/null; then
    python3 -m venv "$scratch/venv"
    "$python" -m pip install --quiet --disable-pip-version-check 'moto[server]==5.2.7'
fi
if [ -z "${ISOLATED:-}" ] && [ $# -gt 0 ]; then
    # The command may build tests, and has no network.
    cargo fetch --quiet --locked --target host-tuple --manifest-path "$root/Cargo.toml"
    exec "$root/tests/isolated.sh" sh "$0" "$@"
fi
data=$(mktemp -d "$scratch/data.XXXXXX")
server=
stop() { [ -z "$server" ] || { kill "$server" 2>/dev/null || true; wait "$server" 2>/dev/null || true; }; }
trap 'stop; rm -rf "$data"' EXIT
trap 'exit 130' INT TERM

port=${S3_PORT:-22100}
last=$((port + 50))
# A taken port ends it at once.
while [ -z "$server" ]; do
    "$python" "$here/s3.py" "$port" >"$data/variables" 2>"$data/log" &
    server=$!
    until grep -q '^# ready' "$data/variables"; do
        if ! kill -0 "$server" 2>/dev/null; then
            server=
            port=$((port + 1))
            [ "$port" -lt "$last" ] || { echo "the server does not start:"; cat "$data/log"; exit 1; } >&2
            break
        fi
        sleep 0.1
    done
done
if [ $# = 0 ]; then
    cat "$data/variables"
    wait "$server"
    exit
fi
for name in AWS_SESSION_TOKEN AWS_ENDPOINT_URL_S3 AWS_CA_BUNDLE; do unset "$name"; done
. "$data/variables"
"$@"
