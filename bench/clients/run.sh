#!/bin/sh
# Usage: bench/clients/run.sh FIRN-BINARY [DIR]
# Installs the Python and TypeScript clients, redis-py and ioredis below DIR, and compares their CPU time.
set -eu
firn=${1:?usage: bench/clients/run.sh FIRN-BINARY [DIR]}
root=$(cd "$(dirname "$0")/../.." && pwd)
dir=${2:-$root/target/bench}
mkdir -p "$dir"
dir=$(cd "$dir" && pwd)
sh "$root/tests/clients/packages/install.sh" "$dir" >&2
python=$dir/client-packages/python/bin/python3
node=$dir/client-packages/node
python3 -m pip --python "$python" install --quiet --disable-pip-version-check redis==8.1.0
npm install --silent --no-audit --no-fund --prefix "$node" ioredis@6.0.0
cp "$root/bench/clients/cpu.mts" "$node"
(cd "$node" && node_modules/.bin/tsc --strict --skipLibCheck --module nodenext --lib es2023 --types node cpu.mts)
exec "$python" "$root/bench/clients/cpu.py" "$firn" "$node/cpu.mjs"
