#!/usr/bin/env bash
# Redis 7.0.15: SORT rejects valid numbers after an unrelated command has parsed a number outside the range of a double.
# It works again after a SCAN. The likely cause is that SORT tests errno without clearing it first.
# Seen: "1.5 | 0 | ERR One or more scores can't be converted into double | 0 | 1.5".
# Needs Debian 12's redis-server 7.0.15 (seen with 5:7.0.15-1~deb12u10). Fails if the behaviour changes.
set -euo pipefail
command -v redis-server >/dev/null || { apt-get update -q && apt-get install -qy 'redis-server=5:7.0.15-*'; } >/dev/null
[[ $(redis-server --version) == *v=7.0.15* ]]
dir=$(mktemp -d)
redis-server --port 0 --unixsocket "$dir/socket" --dir "$dir" --save '' >/dev/null &
pid=$!
trap 'kill "$pid"; wait "$pid" || true; rm -rf "$dir"' EXIT
cli() { redis-cli -s "$dir/socket" "$@"; }
for _ in $(seq 300); do cli rpush list 1.5 >/dev/null 2>&1 && break; sleep 0.1; done

seen=$(printf '%s\n' 'SORT list' 'ZCOUNT other 0 1e400' 'SORT list' 'SCAN 0 MATCH none' 'SORT list' | cli |
    awk 'NF { printf "%s%s", separator, $0; separator = " | " }')
echo "$seen"
[ "$seen" = "1.5 | 0 | ERR One or more scores can't be converted into double | 0 | 1.5" ]
