#!/bin/sh
# Runs a command in a network namespace that has only loopback: isolated.sh COMMAND...
#
# Every port is free there, and a third-party program reaches no other server. The command finds ISOLATED set, so a
# script can install what it needs, and then run itself through this one. Only Linux has namespaces.
set -eu
export ISOLATED=yes
[ "$(uname)" = Linux ] || exec "$@"
set -- --net sh -c 'ip link set lo up && exec "$@"' sh "$@"
[ "$(id -u)" = 0 ] || set -- --map-current-user --keep-caps "$@"
exec unshare "$@"
