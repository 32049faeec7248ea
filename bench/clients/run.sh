#!/bin/sh
# Usage: bench/clients/run.sh FIRN-BINARY [DIR]
# Installs the three clients, redis-py, ioredis and redis-rs below DIR, and compares them: first the
# CPU time of a lone call, and then the rate of many callers.
set -eu
firn=${1:?usage: bench/clients/run.sh FIRN-BINARY [DIR]}
root=$(cd "$(dirname "$0")/../.." && pwd)
dir=${2:-$root/target/bench}
mkdir -p "$dir"
dir=$(cd "$dir" && pwd)
sh "$root/tests/clients/packages/install.sh" "$dir" >&2
python=$dir/client-packages/python/bin/python3
node=$dir/client-packages/node
python3 -m pip --python "$python" install --quiet --disable-pip-version-check redis==8.2.1
npm install --silent --no-audit --no-fund --prefix "$node" ioredis@6.2.0
cp "$root"/bench/clients/*.mts "$node"
(cd "$node" && node_modules/.bin/tsc --strict --skipLibCheck --module nodenext --lib es2026 --types node cpu.mts busy.mts)
cargo build --quiet --release --locked --manifest-path "$root/tests/clients/rust/Cargo.toml" --target-dir "$dir/rust" --bin busy
status=0
"$python" "$root/bench/clients/cpu.py" "$firn" "$node/cpu.mjs" || status=1
echo
"$python" "$root/bench/clients/callers.py" "$firn" "$node/busy.mjs" "$dir/rust/release/busy" || status=1
exit "$status"
