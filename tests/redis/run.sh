#!/bin/sh
# Runs the test suites of Redis itself against a real redis-server and against firn, and compares them
# test by test: says what share of the tests that Redis passes firn passes, too.
#
#   tests/redis/run.sh [--short] [BINARY] [UNIT...]
#
# BINARY is `firn` (default: target/release/firn, built if it is not there), a UNIT is named as in Redis:
# unit/type/string. Without one all that concern firn are run. Ends with status 1 if firn fails a test that
# known.txt does not name, or passes one that it does.
#
# Tests that are slow, or need DEBUG or replicas, are left out. A failed test is repeated once by itself. The unit
# hyperloglog needs a release build or an idle machine.
#
# --short runs a few units in about two minutes, without redis-server.
#
# `cargo xtask redis-suites --shards` sets RANGE_MOVER. Then one cluster takes the place of Redis, two shards between
# which ranges move take that of firn, and known-shards.txt that of known.txt, whose tests are skipped. The tests of
# several databases run too. The run fails if nothing moved. A failed test is not repeated, because its keys might
# then be in one shard.
#
# Needs tclsh, git, and as REDIS_SERVER the release that firn reports, 7.4. The suites are cloned from REDIS_GIT
# (default: Redis's repository) into the scratch directory, REDIS_DIR (default: target/redis); or name a directory
# that has them with REDIS_SOURCE. Output of the tests is kept there under results/. REDIS_LIMIT is how many
# seconds a test may take (default: 120; a unit ten times as long), REDIS_PORT the first port to try.
set -eu
tag=7.4.1
release=${tag%.*}
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
short=
if [ "${1:-}" = --short ]; then
    short=yes
    shift
fi
binary=$target/release/firn
case ${1:-} in
'' | unit/*) ;;
*)
    binary=$1
    shift
    ;;
esac
if [ $# = 0 ]; then
    if [ -n "$short" ]; then
        set -- unit/type/string unit/type/incr unit/type/set unit/bitops unit/keyspace unit/expire \
            unit/multi unit/pubsub unit/functions unit/bitfield
    else
        set -- unit/type/string unit/type/incr unit/type/list unit/type/list-2 unit/type/list-3 unit/type/hash \
            unit/type/set unit/type/zset unit/type/stream unit/type/stream-cgroups unit/keyspace unit/expire \
            unit/scan unit/sort unit/bitops unit/bitfield unit/hyperloglog unit/geo unit/dump unit/multi \
            unit/pubsub unit/scripting unit/functions unit/info-command unit/introspection unit/introspection-2 \
            unit/protocol unit/other
        # These concern one node, and are not compared between a cluster and shards.
        [ -n "${RANGE_MOVER:-}" ] ||
            set -- "$@" unit/tracking unit/pause unit/acl unit/auth unit/info unit/type/hash-field-expire
    fi
fi
redis=${REDIS_SERVER:-redis-server}
limit=${REDIS_LIMIT:-120}
port=${REDIS_PORT:-23000}
mover=${RANGE_MOVER:-}
if [ -n "$mover" ]; then
    subject=shards reference=cluster known=known-shards.txt results=results-shards databases=
    short= # it has chosen the units, and there is always a comparison
else
    subject=firn reference=redis known=known.txt results=results databases=--singledb
fi
has() { command -v "$1" >/dev/null 2>&1; }
for tool in tclsh $([ -n "$short$mover" ] || echo "$redis"); do
    has "$tool" || { echo "$tool is not installed"; exit 2; }
done
if [ -z "$short$mover" ] && ! "$redis" --version | grep -Fq "v=$release."; then
    echo "the suites are those of Redis $release: set REDIS_SERVER to a redis-server $release, or pass --short"
    exit 2
fi
[ -x "$binary" ] || cargo build --release -p firn --manifest-path "$root/Cargo.toml"
binary=$(cd "$(dirname "$binary")" && pwd)/$(basename "$binary")
scratch=${REDIS_DIR:-$target/redis}
mkdir -p "$scratch/$results"
scratch=$(cd "$scratch" && pwd)
source=${REDIS_SOURCE:-$scratch/source-$tag}
[ -d "$source" ] || git -c advice.detachedHead=false clone --quiet --depth 1 --branch "$tag" \
    "${REDIS_GIT:-https://github.com/redis/redis}" "$source"
[ -n "${ISOLATED:-}" ] || exec "$root/tests/isolated.sh" sh "$0" ${short:+--short} "$binary" "$@"
data=$(mktemp -d "$scratch/data.XXXXXX")
server=
tests=
first_shard=
moving=
stop() { # pid
    [ -z "$1" ] || { kill "$1" 2>/dev/null || true; wait "$1" 2>/dev/null || true; }
}
trap 'stop "$tests"; stop "$moving"; stop "$server"; stop "$first_shard"; rm -rf "$data"' EXIT
trap 'exit 130' INT TERM

# A test that fails leaves scripts that run on, and connections that are within MULTI or wait for a key, and
# those behind it would fail for that: in our copy they find none.
suites=$data/suites
mkdir "$suites"
cp -R "$source/runtest" "$source/tests" "$suites"
clean='catch {reconnect; r client kill type normal}; catch {r script kill}; catch {r function kill}'
sed "s/incr ::num_failed/&; $clean/" "$source/tests/support/test.tcl" >"$suites/tests/support/test.tcl"
# CONFIG SET concerns one node, and the owner of a key applies the encoding thresholds and maxmemory. So both shards
# get them.
both='if {[info exists ::env(FIRST_SHARD)] \&\& [string match -nocase {config set *max*} $args]}'
both="$both"' { set other [redis 127.0.0.1 $::env(FIRST_SHARD)]; catch {$other {*}$args}; $other close }'
sed "s/^proc r {args} {/& $both/" "$source/tests/test_helper.tcl" >"$suites/tests/test_helper.tcl"
# Four units start servers of their own, and would be skipped. Our copy runs their first blocks on the server that is
# under test. The later blocks need configuration files, replicas or an append-only file.
adapt() { # unit, number of blocks, sed arguments
    unit=$1
    blocks=$2
    shift 2
    awk -v blocks="$blocks" '/^start_server/ && ++seen > blocks { exit } { print }' "$source/tests/$unit.tcl" |
        sed -e '/^start_server/s/external:skip//' -e '/^start_server/s/needs:debug//' "$@" >"$suites/tests/$unit.tcl"
}
# The first user of firn turns access control on, so it must be the one that Redis has from its start.
default_user='r acl setuser default on nopass ~* \&* +@all'
# Its tests let any user manage users and list clients. What firn refuses for lack of the permission admin is sent
# again by the user default.
cat >"$suites/tests/as_admin.tcl" <<'END'
rename r own_r
proc r {args} {
    if {![catch {own_r {*}$args} reply]} { return $reply }
    set is_managing [regexp -nocase {^(acl (setuser|getuser|deluser|list|dryrun)|client list)} $args]
    if {!$is_managing || ![string match {*needs the permission admin} $reply]} { error $reply }
    set admin [redis [srv host] [srv port]]
    try { $admin {*}$args } finally { $admin close }
}
END
# A login ends with the password that it used, so the user logs in again.
adapt unit/acl 1 -e "/^start_server/s|\$|; source tests/as_admin.tcl; $default_user|" \
    -e '/test {By default users are not able to access any command}/s/$/ r auth newuser passwd2/'
# In Redis, requirepass sets the password of that user.
adapt unit/auth 2 -e "s/ overrides {requirepass \\(.*\\)}} {\$/} {; $default_user >\\1; reconnect/"
adapt unit/info 1
# firn has no DEBUG, so its fields expire in the background in every test.
# It always checks the payload of RESTORE.
adapt unit/type/hash-field-expire 2 -e 's/r debug set-active-expire [01]/catch {&}/' \
    -e 's/r config set sanitize-dump-payload [a-z]*/catch {&}/'

start() { # redis, firn, cluster or shards, empty
    rm -rf "$data/server"
    mkdir "$data/server"
    tries=0
    server=
    until [ -n "$server" ] && grep -Eq '^ready |Ready to accept' "$data/log"; do
        tries=$((tries + 1))
        [ $tries -lt 600 ] || { echo "the server did not start"; cat "$data/log"; exit 2; }
        if [ -z "$server" ] || ! kill -0 "$server" 2>/dev/null; then
            [ -z "$server" ] || port=$((port + 2)) # somebody has that port
            : >"$data/log"
            if [ "$1" = redis ]; then
                "$redis" --bind 127.0.0.1 --port "$port" --dir "$data/server" --save '' \
                    --enable-debug-command local >"$data/log" 2>&1 &
            elif [ "$1" != firn ]; then
                "$binary" serve --data-dir "$data/server/data" --http "127.0.0.1:$((port + 1))" \
                    --resp "127.0.0.1:$port" --peer-addr 127.0.0.1:0 --init-cluster --log-level error >"$data/log" 2>&1 &
            else
                # As durable as Redis is by itself.
                "$binary" serve --data-dir "$data/server/data" --http "127.0.0.1:$((port + 1))" \
                    --resp "127.0.0.1:$port" --durability buffered --log-level error >"$data/log" 2>&1 &
            fi
            server=$!
        fi
        sleep 0.1
    done
}
await() { # pid file: until the process has written that it is ready
    until grep -q '^ready' "$2"; do
        kill -0 "$1" 2>/dev/null || { cat "$2"; exit 2; }
        sleep 0.1
    done
}
# Makes the server shard 1 of a new store, so that it also has to ask for the catalog. The suites use database 9, and
# the keys of their commands with several keys have the tag {t}.
start_moves() { # unit
    : >"$data/first.log"
    : >"$data/moves.log"
    "$binary" serve --data-dir "$data/server/first" --http 127.0.0.1:0 --resp 127.0.0.1:0 --peer-addr 127.0.0.1:0 \
        --init-cluster --log-level error >"$data/first.log" 2>&1 &
    first_shard=$!
    await "$first_shard" "$data/first.log"
    FIRST_SHARD=$(sed -n 's/^ready.* resp=[^ ]*:\([0-9]*\).*/\1/p' "$data/first.log")
    export FIRST_SHARD
    {
        { grep -Eo '[A-Za-z0-9_:.-]+\{t\}' "$suites/tests/$1.tcl" || true; printf '%s\n' bar foo mykey x y; } |
            sed 's/^/db9 /'
        printf '%s\n' 'db10 ' 'db1 ' 'default m'
    } >"$data/keys"
    "$mover" move-ranges "$(sed -n 's/^ready.* http=\([^ ]*\).*/\1/p' "$data/first.log")" "127.0.0.1:$((port + 1))" \
        "$data/keys" >"$data/moves.log" 2>&1 &
    moving=$!
    await "$moving" "$data/moves.log"
}
stop_moves() { # unit
    rm "$data/keys"
    if wait "$moving"; then
        tail -n 1 "$data/moves.log" >>"$data/moves"
    else
        echo "FAILED   the moves during $1: $(tail -n 1 "$data/moves.log")"
        failed=1
    fi
    stop "$first_shard"
    moving= first_shard=
    unset FIRST_SHARD
}

# What became of the tests, from the output of the suites: ok, err or hung, the name, and what was wrong.
# An error between two tests has no name, and ends a part of the unit.
escape=$(printf '\033')
outcomes() {
    sed "s/$escape\[[0-9;]*m//g" | tr -d '\t\r' | awk '
        function flush() { if (name != "") print status "\t" name "\t" substr(detail, 1, 300); name = "" }
        / The End$/ { exit }
        /^\[ok\]: / { flush(); sub(/^\[ok\]: /, ""); sub(/ \([0-9]+ ms\)$/, ""); print "ok\t" $0 "\t"; next }
        /^\[err\]: .* in tests\/.*\.tcl$/ {
            flush(); status = "err"; detail = ""
            name = substr($0, 8); sub(/ in tests\/[^ ]*\.tcl$/, "", name); next
        }
        /^\[(err|exception)\]: / { flush(); status = "err"; name = "(between tests)"; detail = $0; next }
        / => \(IN PROGRESS\) / { flush(); sub(/^.* => \(IN PROGRESS\) /, ""); print "hung\t" $0 "\t"; next }
        /^\[[^ ]*( [a-z]+)?\]: / { flush(); next }
        name != "" && (detail == "" || index($0, detail)) { detail = $0 } # the first line may be cut in front
        END { flush() }'
}
never_run() { # unit: its tests whose reason in known.txt begins with Skipped
    awk -v unit="$1" '
        index($0, unit ": ") == 1 { names = names substr($0, length(unit) + 3) "\n"; next }
        /^ +Skipped/ { printf "%s", names }
        !/^unit\// { names = "" }' "$here/known.txt"
}
run() { # server unit file flag...: the unit with a server of its own, without the tests in $data/skip
    server_kind=$1
    start "$1"
    what=$2
    out=$3
    [ "$1" != shards ] || start_moves "$what"
    shift 3
    {
        cat "$data/skip"
        [ "$server_kind" = redis ] || never_run "$what"
        [ -z "$mover" ] || sed -n "s|^$what: ||p" "$here/known.txt"
    } >"$data/skipped"
    (cd "$suites" && exec timeout $((limit * 10)) ./runtest --host 127.0.0.1 --port "$port" $databases --clients 1 --durable \
        --baseport $((port + 100)) --portcount 100 --timeout "$limit" --skipfile "$data/skipped" \
        --tags "-needs:debug -needs:repl -external:skip -slow" --single "$what" "$@") >"$out.log" 2>&1 &
    tests=$!
    wait "$tests" || true
    tests=
    kill -0 "$server" 2>/dev/null || echo "[err]: the server died" >>"$out.log"
    [ -z "$moving" ] || stop_moves "$what"
    stop "$server"
    server=
    outcomes <"$out.log" >"$out"
}
merge() { # file: the best of what is in it and in $file.more
    awk -F '\t' '
        !($2 in most) { names[++count] = $2 }
        { if (++lines[FILENAME, $2] > most[$2]) most[$2]++ }
        $1 == "ok" { if (++ok[FILENAME, $2] > good[$2]) good[$2]++; next }
        !($2 in bad) { bad[$2] = $0 }
        END {
            for (i = 1; i <= count; i++)
                for (j = 1; j <= most[names[i]]; j++) print j <= good[names[i]] ? "ok\t" names[i] "\t" : bad[names[i]]
        }' "$1" "$1.more" >"$data/both"
    mv "$data/both" "$1"
}

# Compares the outcomes in the files of firn (and redis) with known.txt. A name may be that of several tests.
compare() { # unit firn [redis]
    awk -F '\t' -v unit="$1" -v known="$here/$known" -v redis="${3:-}" '
        BEGIN {
            while ((getline line <known) > 0) {
                if (index(line, unit ": ") == 1) accepted[group[++members] = substr(line, length(unit) + 3)] = 1
                if (line ~ /^ +Sometimes/) while (members) sometimes[group[members--]] = 1
                if (line !~ /^unit\//) members = 0
            }
            if (redis != "") while ((getline <redis) > 0) if ($1 == "ok") expect($2)
        }
        function expect(name) { if (!expected[name]++) names[++count] = name; all++ }
        $1 == "ok" { ok[$2]++ }
        $1 != "ok" { bad[$2] = $1; if ($3 != "") why[$2] = $3 }
        redis == "" { expect($2) }
        END {
            for (i = 1; i <= count; i++) {
                name = names[i]
                missing = expected[name] - ok[name]
                if (missing > 0) {
                    lost += missing
                    if (!(name in accepted)) {
                        text = text "FAILED   " name "\n"
                        text = text "         " (name in why ? why[name] : name in bad ? bad[name] : "did not run") "\n"
                    }
                } else if (name in accepted && !(name in sometimes)) text = text "PASSES, but is in " known ": " name "\n"
            }
            printf "%d %d\n%s", all, all - lost, text
        }' "$2"
}

# A test that hangs, or after which the suite gives up, hides those behind it: so these are run without it.
resume() { # unit firn redis
    while :; do
        awk -F '\t' 'FILENAME == ARGV[1] { if ($1 == "ok") passes[$2]; next }
            { ran[$2]; if ($1 != "ok" && $2 != "(between tests)") skip[$2] }
            END { for (name in passes) if (!(name in ran)) hidden = 1; if (hidden) for (name in skip) print name }' \
            "$3" "$2" | sort >"$data/next"
        if [ ! -s "$data/next" ] || cmp -s "$data/next" "$data/skip"; then return; fi
        cp "$data/next" "$data/skip"
        run $subject "$1" "$2.more"
        merge "$2"
    done
}

judge() { # unit file, to $data/result
    if [ -n "$short" ]; then
        compare "$1" "$2.firn"
    else
        compare "$1" "$2.firn" "$2.redis"
    fi >"$data/result"
}
# Many tests allow a server little time, and a busy machine has none: those that failed are run by themselves.
# Not one that hung, as it hides others.
again() { # unit file
    awk -F '\t' 'FILENAME == ARGV[1] { if ($1 == "hung") hung[$2]; next }
        sub(/^FAILED   /, "") && !($0 in hung)' "$2.firn" "$data/result" >"$data/names"
    [ -s "$data/names" ] || return 0
    set -- "$1" "$2"
    while read -r name; do set -- "$@" --only "$name"; done <"$data/names"
    unit=$1
    file=$2
    shift 2
    : >"$data/skip"
    run firn "$unit" "$file.firn.more" "$@"
    merge "$file.firn"
    judge "$unit" "$file"
}

failed=0
all=0
passed=0
: >"$data/moves"
if [ -n "$mover" ]; then
    printf '%-27s %7s %6s\n' "passed by" cluster shards
elif [ -z "$short" ]; then
    printf '%-28s %6s %6s\n' "passed by" Redis firn
fi
for unit; do
    [ -f "$suites/tests/$unit.tcl" ] || { echo "Redis has no $unit"; exit 2; }
    file=$scratch/$results/$(echo "$unit" | tr / -)
    : >"$data/skip"
    [ -n "$short" ] || run $reference "$unit" "$file.redis"
    run $subject "$unit" "$file.firn"
    [ -n "$short" ] || resume "$unit" "$file.firn" "$file.redis"
    judge "$unit" "$file"
    # With moves, a second run could pass because the keys happen to be in one shard.
    [ -n "$mover" ] || again "$unit" "$file"
    read -r theirs ours <"$data/result"
    printf '%-28s %6d %6d\n' "$unit" "$theirs" "$ours"
    [ -n "$short" ] || awk -F '\t' -v on="$reference" '
        $1 == "err" { print "         not compared, fails on " on ": " $2 }
        $1 == "hung" { print "FAILED   hangs on " on ", and hides the later tests (raise REDIS_LIMIT): " $2; hung = 1 }
        END { exit hung }' "$file.redis" || failed=1
    all=$((all + theirs))
    passed=$((passed + ours))
    if [ "$(wc -l <"$data/result")" -gt 1 ]; then
        sed 1d "$data/result"
        failed=1
    fi
done
if [ -n "$mover" ]; then
    echo "two shards pass $passed of the $all tests that one cluster passes"
    awk '{ moves += $1; full += $3; writes += $6 }
        END { printf "%d moves, %d with keys, %d writes over both shards\n", moves, full, writes; exit !full }' \
        "$data/moves" || { echo "FAILED   no keys were moved"; failed=1; }
elif [ -n "$short" ]; then
    echo "firn passes $passed of $all tests"
elif [ "$all" -gt 0 ]; then
    echo "firn passes $passed of the $all tests that Redis passes: $((passed * 1000 / all / 10)).$((passed * 1000 / all % 10)) %"
fi
exit $failed
