#!/usr/bin/env bash
# Redis 8.8.0: in a script, `cjson.encode` prints 14 significant digits, although Lua holds integers exactly up to 2^53.
# Two different integers of 16 digits, such as fencing tokens or times in microseconds, are encoded alike, without an
# error. lua-cjson documents this precision, and the version in Redis rejects a higher one.
# Seen: "1260000000000001 | 1.26e+15 | 1.26e+15 | 99999999999999 | false".
# Needs micromamba. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
trap '[[ -z ${pid:-} ]] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$dir"' EXIT
micromamba create -qy -p "$dir/redis" -c conda-forge redis-server=8.8.0 >/dev/null
"$dir/redis/bin/redis-server" --port 0 --unixsocket "$dir/socket" --dir "$dir" --save '' >/dev/null &
pid=$!
cli() { "$dir/redis/bin/redis-cli" -s "$dir/socket" "$@"; }
for _ in $(seq 300); do cli ping >/dev/null 2>&1 && break; sleep 0.1; done

script='local token = 1260000000000001
local accepts_16_digits = pcall(cjson.encode_number_precision, 16)
return {token, cjson.encode(token), cjson.encode(token + 1), cjson.encode(99999999999999), tostring(accepts_16_digits)}'
seen=$(cli EVAL "$script" 0 | awk 'NF { printf "%s%s", separator, $0; separator = " | " }')
echo "$seen"
[ "$seen" = "1260000000000001 | 1.26e+15 | 1.26e+15 | 99999999999999 | false" ]
