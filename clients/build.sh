#!/bin/sh
# Usage: clients/build.sh DIR
# Builds the wheel and the npm package into DIR. Needs python3 with pip, and npm.
set -eu
mkdir -p "${1:?usage: clients/build.sh DIR}"
out=$(cd "$1" && pwd)
cd "$(dirname "$0")"
python3 -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$out" ./python

copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
cd typescript
cp -R LICENSE README.md package.json tsconfig.json src "$copy"
cd "$copy"
npm install --loglevel error --no-audit --no-fund --ignore-scripts
npm pack --loglevel error --pack-destination "$out"
