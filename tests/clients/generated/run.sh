#!/bin/sh
# Generates a Python and a TypeScript client from a server's /openapi.json, and uses both.
#
#   tests/clients/generated/run.sh BINARY SCRATCH
#
# Needs Python, Node.js and curl. The generators are installed into the directory SCRATCH on first use.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
binary=$(realpath "$1")
mkdir -p "$2"
cd "$2"

python_packages="openapi-python-client==0.29.1"
# openapi-typescript accepts only TypeScript 5.
node_packages="openapi-typescript@7.13.0 openapi-fetch@0.17.0 typescript@5.9.3 @types/node@26.6.13"
if [ "$(cat installed 2>/dev/null)" != "$python_packages $node_packages" ]; then
    python3 -m venv python
    python/bin/pip install --quiet --no-compile "$python_packages"
    # shellcheck disable=SC2086 # a list of words
    npm install --silent --no-fund --no-audit --ignore-scripts --prefix . $node_packages
    echo "$python_packages $node_packages" >installed
fi

work=$(mktemp -d "$PWD/run.XXXXXX")
cd "$work"
: >ready
"$binary" serve --data-dir data --http 127.0.0.1:0 --resp off --log-level error >ready &
server=$!
trap 'kill "$server"; wait "$server"; rm -rf "$work"' EXIT
until grep -q '^ready ' ready; do
    kill -0 "$server"
    sleep 0.1
done
url=http://$(sed -n 's/.* http=\([^ ]*\).*/\1/p' ready)
curl -fsS "$url/openapi.json" -o openapi.json
cp "$here/check.py" "$here/check.mjs" .

# A warning means that the generator has left out a route, a reply or a schema.
echo 'post_hooks: []' >config.yaml
../python/bin/openapi-python-client generate --path openapi.json --config config.yaml --meta none \
    --output-path generated --fail-on-warning
../python/bin/python check.py "$url"

../node_modules/.bin/openapi-typescript openapi.json --output generated.d.ts
../node_modules/.bin/tsc --checkJs --strict --noEmit --skipLibCheck --module nodenext --types node check.mjs
node check.mjs "$url"
echo "the generated clients work"
