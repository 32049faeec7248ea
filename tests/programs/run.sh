#!/bin/sh
# Runs programs that were written for Redis, unchanged: job queues, locks, rate limiters, caches. Each
# runs with a redis-server (if there is one), with a server of ours, and with three nodes of a cluster
# of which the leader is killed in the middle. Some also run with clients on all three nodes (`nodes`),
# or find a node by Sentinel or by the slot map while each node is killed in turn (`failover`).
#
#   tests/programs/run.sh [BINARY]
#
# BINARY is `firn` (default: target/release/firn, built if it is not there). Installs the programs
# from PyPI and npm into a scratch directory, PROGRAMS_DIR (default: target/programs); Sidekiq is the
# one of Debian, ruby-sidekiq, and so is phpredis, php-redis. What lacks its tools is skipped, and said
# to be.
#
# JOBS is how many jobs a queue gets (default: 1000). PROGRAMS and SERVERS choose among the names below,
# as PROGRAMS="celery rq" SERVERS="redis firn cluster nodes failover".
#
# `cargo xtask programs --shards` sets RANGE_MOVER. Then the programs run on one cluster (`nodes`) and on two shards
# between which their keys move (`shards`), and no node is killed. Those of `failover` also run with its three nodes as
# one of two such shards (`shard_failover`).
set -eu
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
binary=${1:-$target/release/firn}
scratch=${PROGRAMS_DIR:-$target/programs}
programs=${PROGRAMS:-celery bullmq rq redis_py_locks flask_limiter django_redis rate_limiter_flexible \
    dramatiq huey arq redlock socket_io sidekiq redis_py_cache phpredis}
servers=${SERVERS:-redis firn cluster nodes failover}
mover=${RANGE_MOVER:-}
[ -z "$mover" ] || servers=${SERVERS:-nodes shards shard_failover}
[ -x "$binary" ] || cargo build --release -p firn --manifest-path "$root/Cargo.toml"
binary=$(cd "$(dirname "$binary")" && pwd)/$(basename "$binary")
mkdir -p "$scratch"
scratch=$(cd "$scratch" && pwd)
python=$scratch/python/bin/python
arq=$scratch/arq/bin/python
has() { command -v "$1" >/dev/null 2>&1; }
if [ -z "${ISOLATED:-}" ]; then
    if has python3; then
        [ -x "$python" ] || python3 -m venv "$scratch/python"
        # Django 6 does not run on Python 3.11.
        "$python" -m pip install --quiet redis==8.2.1 celery==5.7.0 rq==3.1.0 Flask-Limiter==4.1.1 \
            Flask==3.1.3 django-redis==7.0.0 Django==5.2.20 dramatiq==2.2.1 huey==3.6.3 pytest==9.2.0 \
            pytest-asyncio==1.5.0
        # It wants an older redis-py than the others.
        [ -x "$arq" ] || python3 -m venv "$scratch/arq"
        "$arq" -m pip install --quiet redis==5.3.1 arq==0.28.0
        # Only the source distribution has the tests.
        if [ ! -d "$scratch/redis-8.2.1" ]; then
            "$python" -m pip download --quiet --no-deps --no-binary redis --dest "$scratch" redis==8.2.1
            tar -xzf "$scratch/redis-8.2.1.tar.gz" -C "$scratch"
        fi
    fi
    if has node && has npm; then
        mkdir -p "$scratch/node"
        (cd "$scratch/node" && npm install --prefix . --silent --no-fund --no-audit bullmq@6.9.14 ioredis@6.2.0 redis@6.4.0 \
            rate-limiter-flexible@11.10.0 redlock@4.2.0 socket.io@4.8.4 socket.io-client@4.8.4 \
            @socket.io/redis-streams-adapter@0.3.1 @socket.io/redis-adapter@8.3.0 >/dev/null 2>&1)
    fi
    exec "$root/tests/isolated.sh" sh "$0" "$binary"
fi
data=$(mktemp -d "$scratch/data.XXXXXX")
started= # servers, by pid
watcher=
moving=
stop() { # pid...
    for pid in "$@"; do kill "$pid" 2>/dev/null || true; done
    for pid in "$@"; do wait "$pid" 2>/dev/null || true; done
}
trap 'stop $moving $watcher $started; rm -rf "$data"' EXIT
trap 'exit 1' INT TERM

within() { # tenths of a second, command...
    tries=$1
    shift
    until "$@"; do
        tries=$((tries - 1))
        [ $tries -gt 0 ] || return 1
        sleep 0.1
    done
}
field() { sed -n "s/.* $2=[^ ]*:\([0-9]*\).*/\1/p" "$data/ready$1"; } # node, name
node() { # number, flag of `firn serve`...
    number=$1
    shift
    http=0 resp=0
    if [ -e "$data/ready$number" ]; then # a restart keeps the ports
        http=$(field "$number" http) resp=$(field "$number" resp)
    fi
    : >"$data/ready$number"
    "$binary" serve --data-dir "$data/node$number" --http "127.0.0.1:$http" --resp "127.0.0.1:$resp" \
        --log-level error "$@" >"$data/ready$number" 2>"$data/log$number" &
    eval "pid$number=$!"
    started="$started $!"
    within 300 grep -q '^ready ' "$data/ready$number" || {
        echo "the server did not start"
        cat "$data/log$number"
        exit 1
    }
}
start_redis() {
    port=$((22000 + $$ % 900))
    while redis-cli -p $port ping >/dev/null 2>&1; do port=$((port + 1)); done # somebody has that port
    mkdir "$data/redis"
    : >"$data/redis/log"
    redis-server --port $port --bind 127.0.0.1 --dir "$data/redis" --save '' >"$data/redis/log" &
    started=$!
    within 300 grep -q 'Ready to accept' "$data/redis/log" || { cat "$data/redis/log"; exit 1; }
}
start_firn() {
    node 1
    port=$(field 1 resp)
}
voters() { [ "$(status 1 | grep -c '"role": "voter"')" = 2 ]; }
status() { "$binary" cluster status --format json --server "127.0.0.1:$(field "$1" http)"; }
# PORTS has the RESP ports of all nodes.
start_nodes() {
    node 1 --peer-addr 127.0.0.1:0 --init-cluster
    first=127.0.0.1:$(field 1 http)
    node 2 --peer-addr 127.0.0.1:0 --join "$first"
    node 3 --peer-addr 127.0.0.1:0 --join "$first"
    within 300 voters || { echo "the nodes found no cluster"; exit 1; }
    port=$(field 2 resp)
    PORTS="$(field 1 resp) $port $(field 3 resp)"
    export PORTS
}
# Two shards of one node each. The program talks to shard 1, or to both.
start_shards() {
    node 1 --peer-addr 127.0.0.1:0 --init-cluster
    node 2 --peer-addr 127.0.0.1:0 --init-cluster
    start_moves 1 2
    port=$(field 2 resp)
    PORTS="$(field 1 resp) $port $port" # the programs expect three
    export PORTS
}
start_moves() { # a node of shard 0, one of shard 1
    : >"$data/keys"
    : >"$data/moves"
    "$mover" move-ranges "127.0.0.1:$(field "$1" http)" "127.0.0.1:$(field "$2" http)" "$data/keys" >"$data/moves" 2>&1 &
    moving=$!
    within 600 grep -q '^ready' "$data/moves" || { cat "$data/moves"; exit 1; }
}
stop_moves() {
    rm "$data/keys"
    if wait "$moving"; then
        echo "         $(tail -n 1 "$data/moves")"
        moved=$((moved + $(tail -n 1 "$data/moves" | cut -d ' ' -f 3)))
    else
        echo "FAILED   the moves: $(tail -n 1 "$data/moves")"
        failed=1
    fi
    moving= has_moves=yes
}
# The program talks to node 2. It makes the file MIDWAY when it wants the leader killed, and goes on when
# the file is gone.
start_cluster() {
    start_nodes
    export MIDWAY="$data/midway"
    kill_leader &
    watcher=$!
}
# The program makes the file MIDWAY three times. Each time the next node is killed, and the one before it
# is running again.
start_failover() {
    start_nodes
    export MIDWAY="$data/midway" FAILOVER=yes
    kill_each &
    watcher=$!
}
start_shard_failover() {
    start_failover
    node 4 --peer-addr 127.0.0.1:0 --init-cluster
    start_moves 4 1
}
is_ready() { status "$1" >/dev/null 2>&1; }
kill_each() {
    started=
    trap 'stop $started; exit' TERM
    for victim in 1 2 3; do
        until [ -e "$MIDWAY" ]; do sleep 0.02; done
        if [ $victim -gt 1 ]; then
            node $((victim - 1)) --peer-addr "$peer"
            within 300 is_ready $((victim - 1))
        fi
        peer=$(status $victim | tr -d ' \n' |
            sed -n "s/.*\"peer\":\"\([^\"]*\)\",\"resp\":\"[^\"]*:$(field $victim resp)\".*/\1/p")
        eval "kill -9 \$pid$victim"
        rm "$MIDWAY"
    done
    wait
}
kill_leader() {
    until [ -e "$MIDWAY" ]; do sleep 0.02; done
    # Whoever leads, but not the node of the program.
    leader=
    while [ -z "$leader" ] || [ "$leader" = "$(field 2 resp)" ]; do
        [ -z "$leader" ] || "$binary" cluster transfer --server "127.0.0.1:$(field 2 http)" --quiet || true
        leader=$(status 2 | tr -d ' \n' |
            sed -n 's/.*"leader":\([0-9]*\),.*"node":\1,"peer":"[^"]*","resp":"[^"]*:\([0-9]*\)".*/\2/p')
    done
    if [ "$leader" = "$(field 1 resp)" ]; then kill -9 "$pid1"; else kill -9 "$pid3"; fi
    rm "$MIDWAY"
}

failed=0
moved=0 has_moves=
with= # the server behind the name of the program
skipped() { echo "skipped  $1: $2"; }
judge() { # name command...
    name=$1
    shift
    export SCRATCH="$data/program"
    mkdir "$SCRATCH"
    began=$(date +%s)
    export REDIS_URL="redis://127.0.0.1:$port"
    if timeout "${TIMEOUT:-300}" "$@" >"$data/log" 2>&1 && [ ! -e "$data/midway" ]; then
        # What the last line says is worth knowing.
        echo "ok       $name$with: $(tail -n 1 "$data/log") ($(($(date +%s) - began)) s)"
    else
        echo "FAILED   $name$with"
        tail -n "${LINES_OF_LOG:-40}" "$data/log" | sed 's/^/         /'
        failed=1
    fi
}
against() { # server, name, command...
    server=$1
    shift
    unset MIDWAY PORTS FAILOVER
    started= watcher=
    "start_$server"
    case $server in
        redis) with=", redis-server" ;;
        firn) with=", firn" ;;
        cluster) with=", three nodes, leader killed" ;;
        nodes) with=", three nodes, clients on all" ;;
        failover) with=", three nodes, each killed in turn" ;;
        shards) with=", two shards, ranges moving" ;;
        shard_failover) with=", two shards, ranges moving, each node of one killed in turn" ;;
    esac
    judge "$@"
    [ -z "$moving" ] || stop_moves
    stop $watcher $started
    started= watcher=
    rm -rf "$data"
    mkdir "$data"
}
on() { # servers, name, command...
    suitable=$1
    shift
    case "$mover: $suitable " in ?*:*" firn "*) suitable="$suitable nodes shards" ;; esac
    [ "$suitable" != failover ] || suitable="failover shard_failover"
    for server in $servers; do
        case " $suitable " in *" $server "*) ;; *) continue ;; esac
        if [ "$server" = redis ] && ! { has redis-server && has redis-cli; }; then
            skipped "$1, redis-server" "not installed"
        else
            against "$server" "$@"
        fi
    done
}
everywhere() { on "redis firn cluster" "$@"; } # name, command...

# What the programs are.
chosen() { case " $programs " in *" $1 "*) ;; *) return 1 ;; esac; }
has python3 || python= arq=
if has node && has npm; then
    export NODE_PATH="$scratch/node/node_modules"
    node=yes
else
    node=
fi

python_program() { # what to choose it by, name, script
    chosen "$1" || return 0
    if [ -n "$python" ]; then everywhere "$2" "$python" "$here/$3"; else skipped "$2" "no python3"; fi
}
node_program() { # as above
    chosen "$1" || return 0
    if [ -n "$node" ]; then everywhere "$2" node "$here/$3"; else skipped "$2" "no node or npm"; fi
}

python_program celery "Celery" celery_jobs.py
node_program bullmq "BullMQ" bullmq_jobs.js
python_program rq "rq" rq_jobs.py
python_program redis_py_locks "redis-py locks" redis_py_locks.py
python_program flask_limiter "Flask-Limiter" flask_limits.py
python_program django_redis "django-redis" django_redis_cache.py
node_program rate_limiter_flexible "rate-limiter-flexible" rate_limiter_flexible.js
python_program dramatiq "dramatiq" dramatiq_jobs.py
python_program huey "huey" huey_jobs.py
if chosen celery && [ -n "$python" ]; then on failover "Celery by Sentinel" "$python" "$here/celery_jobs.py"; fi
if chosen redis_py_cache && [ -n "$python" ]; then
    # Every address that the tests use must be one of our servers.
    on "firn nodes" "redis-py cache tests" sh -ec '
        cd "$1"
        for port in ${PORTS:-${REDIS_URL##*:}}; do
            url=redis://127.0.0.1:$port
            "$2" -m pytest -q --protocol 3 --redis-url "$url/0" --redis-mod-url "$url" \
                tests/test_cache.py::TestCache
        done' sh "$scratch/redis-8.2.1" "$python"
fi
python=$arq
python_program arq "arq" arq_jobs.py
node_program redlock "redlock" redlock_locks.js
node_program socket_io "socket.io" socket_io.js
if chosen socket_io && [ -n "$node" ]; then
    on "redis firn nodes" "socket.io fetchSockets" node "$here/socket_io.js" fetch
fi
if chosen sidekiq && has sidekiq; then
    everywhere "Sidekiq" ruby "$here/sidekiq_jobs.rb"
    on failover "Sidekiq by Sentinel" ruby "$here/sidekiq_jobs.rb"
elif chosen sidekiq; then
    skipped "Sidekiq" "no ruby-sidekiq"
fi
if chosen phpredis && has php && php -r 'exit(class_exists("RedisCluster") ? 0 : 1);'; then
    # One object for the whole run. A command may fail during an election, and may then have been applied.
    on failover "phpredis RedisCluster" php -r '
        $seeds = array_map(fn ($port) => "127.0.0.1:$port", explode(" ", getenv("PORTS")));
        foreach (explode(" ", getenv("PORTS")) as $port) {
            $node = new Redis();
            $node->connect("127.0.0.1", (int) $port);
            $node->config("SET", "cluster-fallback-masters", "yes");
        }
        [$redis, $failed] = [new RedisCluster(null, $seeds, 10, 10), 0];
        for ($done = 0; $done < 400;) {
            try { $count = $redis->incr("count"); } catch (Exception $error) { $count = false; }
            if (!$count && ++$failed > 6) throw $error ?? new Exception($redis->getLastError());
            if ($count && ++$done % 100 == 0 && $done < 400) {
                touch(getenv("MIDWAY"));
                for (; file_exists(getenv("MIDWAY")); clearstatcache()) usleep(10000);
            }
        }
        if ($count < 400 || $count > 400 + $failed) throw new Exception("the counter is $count");
        echo "400 commands done, $failed failed\n";'
elif chosen phpredis; then
    skipped "phpredis" "no php-cli or php-redis"
fi
if [ -n "$has_moves" ] && [ $moved = 0 ]; then
    echo "FAILED   no keys were moved"
    failed=1
fi
exit $failed
