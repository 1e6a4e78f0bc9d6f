#!/usr/bin/env bash
# Redis 8.8.0: on a short list, LSET uses only the low 32 bits of its index. With 2^32 + 1 it answers OK and overwrites
# element 1. Redis 7.0.15 refuses the index.
# Seen: "3 | ERR index out of range | OK | a | X | c".
# Needs micromamba. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
trap '[[ -z ${pid:-} ]] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$dir"' EXIT
micromamba create -qy -p "$dir/redis" -c conda-forge redis-server=8.8.0 >/dev/null
"$dir/redis/bin/redis-server" --port 0 --unixsocket "$dir/socket" --dir "$dir" --save '' >/dev/null &
pid=$!
cli() { "$dir/redis/bin/redis-cli" -s "$dir/socket" "$@"; }
for _ in $(seq 300); do cli ping >/dev/null 2>&1 && break; sleep 0.1; done

seen=$(printf '%s\n' 'RPUSH l a b c' 'LSET l 3 X' 'LSET l 4294967297 X' 'LRANGE l 0 -1' | cli |
    awk 'NF { printf "%s%s", separator, $0; separator = " | " }')
echo "$seen"
[ "$seen" = "3 | ERR index out of range | OK | a | X | c" ]
