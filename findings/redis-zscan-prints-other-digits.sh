#!/usr/bin/env bash
# Redis 8.8.0: once a sorted set has outgrown its compact encoding, ZSCAN prints a score with 17 digits, while ZSCORE
# keeps printing the shortest text. A program that compares the two texts finds a difference.
# Seen: "1 | 0 | m | 0.1 | 1 | 0 | m | 0.10000000000000001 | 0.1".
# Needs micromamba. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
trap '[[ -z ${pid:-} ]] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$dir"' EXIT
micromamba create -qy -p "$dir/redis" -c conda-forge redis-server=8.8.0 >/dev/null
"$dir/redis/bin/redis-server" --port 0 --unixsocket "$dir/socket" --dir "$dir" --save '' >/dev/null &
pid=$!
cli() { "$dir/redis/bin/redis-cli" -s "$dir/socket" "$@"; }
for _ in $(seq 300); do cli ping >/dev/null 2>&1 && break; sleep 0.1; done

seen=$(printf '%s\n' 'ZADD z 0.1 m' 'ZSCAN z 0 MATCH m' "ZADD z 1 $(printf '%065d' 0)" 'ZSCAN z 0 MATCH m' 'ZSCORE z m' | cli |
    awk 'NF { printf "%s%s", separator, $0; separator = " | " }')
echo "$seen"
[ "$seen" = "1 | 0 | m | 0.1 | 1 | 0 | m | 0.10000000000000001 | 0.1" ]
