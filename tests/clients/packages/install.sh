#!/bin/sh
# Usage: install.sh DIR
# Builds the wheel and the npm package, and installs each with its ledger into an empty project:
# DIR/client-packages/python and DIR/client-packages/node. Does nothing if those are current. DIR must be absolute.
set -eu
dir="${1:?usage: install.sh DIR}/client-packages"
cd "$(dirname "$0")/../../.."
sources=$(find clients examples/ledger.py examples/ledger.mts tests/clients/packages/install.sh \
  -name node_modules -prune -o -type f -exec cksum {} + | sort)
if [ -f "$dir/sources" ] && [ "$(cat "$dir/sources")" = "$sources" ]; then
  exit 0
fi
rm -rf "$dir"
clients/build.sh "$dir"

python3 -m venv --without-pip "$dir/python"
python3 -m pip --python "$dir/python/bin/python3" install --quiet --disable-pip-version-check --no-compile "$dir"/*.whl
cp examples/ledger.py "$dir/python"

mkdir "$dir/node"
cp examples/ledger.mts "$dir/node"
cd "$dir/node"
echo '{}' >package.json
npm install --loglevel error --no-audit --no-fund --ignore-scripts "$dir"/*.tgz typescript@5.9.3 @types/node@20
node_modules/.bin/tsc --strict --module nodenext --lib es2023 --types node ledger.mts
echo "$sources" >"$dir/sources"
