#!/bin/sh
# Uses the console as people do, in a headless Chromium: the .mjs files beside it say how.
#
#   tests/console/run.sh [BINARY]
#
# BINARY is `firn` (default: target/debug/firn, built if it is not there). Needs Node.js and Chromium: the one on the
# PATH, or CHROMIUM. Playwright comes from npm into a scratch directory, CONSOLE_DIR (default: target/console), where
# the screenshots are afterwards. CONSOLE_TESTS selects the files to run, CONSOLE_KEYS sets the size of the large folder
# and collections, and CONSOLE_SOURCE names a directory whose files replace the console in the binary.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
binary=${1:-$target/debug/firn}
scratch=${CONSOLE_DIR:-$target/console}
[ -x "$binary" ] || cargo build --manifest-path "$root/Cargo.toml"
binary=$(cd "$(dirname "$binary")" && pwd)/$(basename "$binary")
browser=${CHROMIUM:-$(command -v chromium || command -v chromium-browser || command -v google-chrome || true)}
for tool in node npm ${browser:-chromium}; do
    command -v "$tool" >/dev/null || { echo "$tool is not installed"; exit 2; }
done
mkdir -p "$scratch"
cd "$scratch"
if [ ! -d node_modules/playwright-core ]; then
    [ -f package.json ] || echo '{"private":true}' >package.json
    PLAYWRIGHT_SKIP_BROWSER_DOWNLOAD=1 npm install --silent playwright-core
fi
cp "$here"/*.mjs .
status=0
for test in ${CONSOLE_TESTS:-$(cd "$here" && grep -l '^await run(' ./*.mjs)}; do
    "$root/tests/isolated.sh" node "$test" "$binary" "$browser" || status=1
done
exit $status
