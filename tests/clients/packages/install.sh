#!/bin/sh
# Usage: install.sh DIR
# Builds the wheel and the npm package, and installs each with its examples into an empty project:
# DIR/client-packages/python and DIR/client-packages/node. Does nothing if those are current. DIR must be absolute.
set -eu
dir="${1:?usage: install.sh DIR}/client-packages"
cd "$(dirname "$0")/../../.."
root=$PWD
sources=$(find clients examples/*.py examples/*.mts tests/clients/packages/install.sh \
  -name node_modules -prune -o -type f -exec cksum {} + | sort)
if [ -f "$dir/sources" ] && [ "$(cat "$dir/sources")" = "$sources" ]; then
  exit 0
fi
rm -rf "$dir"
clients/build.sh "$dir"

python3 -m venv --without-pip "$dir/python"
# The tests control their proxy with httpx, and run the client in the forked workers of gunicorn.
# uvloop is not the newest, because one test needs a fault that it had. foundationdb has the reference for tuples.
python3 -m pip --python "$dir/python/bin/python3" install --quiet --disable-pip-version-check --no-compile \
  "$dir"/*.whl httpx==0.29.0 gunicorn==27.0.1 gevent==26.9.0 packaging==26.4 uvloop==0.22.1 \
  foundationdb==8.0.0 opentelemetry-sdk==1.46.2 pytest==9.2.0
cp examples/*.py "$dir/python"

mkdir "$dir/node"
cp examples/*.mts "$dir/node"
cd "$dir/node"
echo '{}' >package.json
npm install --loglevel error --no-audit --no-fund --ignore-scripts "$dir"/*.tgz typescript@7.1.2 @types/node@26.6.13 \
  @opentelemetry/api@1.10.0 @opentelemetry/instrumentation-http@0.303.0 @opentelemetry/sdk-trace@3.2.0 \
  @opentelemetry/context-async-hooks@3.2.0 @opentelemetry/core@3.2.0
node_modules/.bin/tsc --strict --noEmit --allowImportingTsExtensions --module nodenext --lib es2026 --types node ./*.mts

# The documented command must build the package, in a clone that has no compiler yet.
mkdir "$dir/clone" "$dir/linked"
(cd "$root/clients/typescript" && cp -R .npmrc package.json tsconfig.json src "$dir/clone")
cd "$dir/linked"
echo '{}' >package.json
npm install --loglevel error --no-audit --no-fund "$dir/clone"
node --input-type=module --eval "import { Client } from 'firn-client';"
echo "$sources" >"$dir/sources"
