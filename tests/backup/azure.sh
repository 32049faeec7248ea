#!/bin/sh
# Runs a command beside a server that speaks as Azure's blobs do, with an empty container:
#
#   tests/backup/azure.sh cargo xtask object-store
#
# The command finds the container's address in FIRN_TEST_BUCKET, and endpoint and credentials in a variable of Azure's
# tools. The server is azurite from npm, installed into AZURE_DIR (default: target/azure). AZURE_PORT is the first
# port to try (default: 22160).
set -eu
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
scratch=${AZURE_DIR:-${CARGO_TARGET_DIR:-$root/target}/azure}
[ $# -gt 0 ] || { echo "name a command to run" >&2; exit 2; }
if [ -z "${ISOLATED:-}" ]; then
    npm install --silent --no-audit --no-fund --prefix "$scratch" azurite@3.38.0 @azure/storage-blob@12.35.0
    # The command may build tests, and has no network.
    cargo fetch --quiet --locked --target host-tuple --manifest-path "$root/Cargo.toml"
    exec "$root/tests/isolated.sh" sh "$0" "$@"
fi
data=$(mktemp -d "$scratch/data.XXXXXX")
server=
stop() { [ -z "$server" ] || { kill "$server" 2>/dev/null || true; wait "$server" 2>/dev/null || true; }; }
trap 'stop; rm -rf "$data"' EXIT
trap 'exit 130' INT TERM

key=$(printf firn-secret | base64)
port=${AZURE_PORT:-22160}
last=$((port + 30))
# A taken port ends it at once.
while [ -z "$server" ]; do
    AZURITE_ACCOUNTS="firn:$key" node "$scratch/node_modules/azurite/dist/src/blob/main.js" --blobHost 127.0.0.1 \
        --blobPort "$port" --location "$data" --silent --disableTelemetry --skipApiVersionCheck >"$data/log" 2>&1 &
    server=$!
    until grep -q 'successfully listens' "$data/log"; do
        if ! kill -0 "$server" 2>/dev/null; then
            server=
            port=$((port + 1))
            [ "$port" -lt "$last" ] || { echo "the server does not start:"; cat "$data/log"; exit 1; } >&2
            break
        fi
        sleep 0.1
    done
done
account="DefaultEndpointsProtocol=http;AccountName=firn;AccountKey=$key"
export AZURE_STORAGE_CONNECTION_STRING="$account;BlobEndpoint=http://127.0.0.1:$port/firn;"
export FIRN_TEST_BUCKET=az://firn-test
NODE_PATH=$scratch/node_modules node -e '
    const { ContainerClient } = require("@azure/storage-blob");
    new ContainerClient(process.env.AZURE_STORAGE_CONNECTION_STRING, "firn-test").create();
'
"$@"
