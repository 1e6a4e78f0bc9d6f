#!/usr/bin/env bash
# ioredis 6.1.0 with a Redis 7.0.15 cluster: when a node that a `Cluster` has used restarts, it leaves `nodes()` and does
# not return, although the cluster is healthy again. By default the client reads the list of nodes only after an error or a
# redirect. Code that adds up all nodes then misses one without an error, as Socket.IO's adapter does with PUBSUB NUMSUB.
# With `slotsRefreshInterval`, the node returns.
# Seen: "nodes by default: 1, with a refresh interval: 2".
# Needs Node.js and Debian 12's redis-server 7.0.15. Fails if the behaviour changes.
set -euo pipefail
command -v redis-server >/dev/null || { apt-get update -q && apt-get install -qy 'redis-server=5:7.0.15-*'; } >/dev/null
[[ $(redis-server --version) == *v=7.0.15* ]]
dir=$(mktemp -d) first=${PORT:-17441}
second=$((first + 1))
trap 'kill $(jobs -p); wait; rm -rf "$dir"' EXIT
await() {
    for _ in $(seq 300); do [[ $(redis-cli -p "$1" cluster info 2>&1) == *"$2"* ]] && return; sleep 0.1; done
    return 1
}
start() {
    redis-server --bind 127.0.0.1 --port "$1" --cluster-enabled yes --cluster-config-file "$1.conf" --save '' >/dev/null &
    await "$1" cluster_state
}

cd "$dir"
npm install --silent --no-audit --prefix . ioredis@6.1.0
start $first
start $second
redis-cli -p $first cluster addslotsrange 0 8191 >/dev/null
redis-cli -p $second cluster addslotsrange 8192 16383 >/dev/null
redis-cli -p $first cluster meet 127.0.0.1 $second >/dev/null
await $first cluster_state:ok
await $second cluster_state:ok

cat >main.js <<'JS'
const { once } = require("node:events");
const { existsSync, writeFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Cluster } = require("ioredis");

(async () => {
  const address = { host: "127.0.0.1", port: Number(process.argv[2]) };
  const clients = [{}, { slotsRefreshInterval: 200 }].map((options) => new Cluster([address], options));
  await Promise.all(clients.map((client) => once(client, "ready")));
  await Promise.all(clients.flatMap((client) => client.nodes()).map((node) => node.ping()));
  writeFileSync("connected", "");
  while (!existsSync("restarted")) await sleep(100);
  await sleep(5_000);
  const [plain, refreshing] = clients.map((client) => client.nodes().length);
  console.log(`nodes by default: ${plain}, with a refresh interval: ${refreshing}`);
  clients.forEach((client) => client.disconnect());
})();
JS
timeout 120 node main.js $first >seen &
client=$!
for _ in $(seq 300); do [ -e connected ] || sleep 0.1; done
redis-cli -p $second shutdown nosave
sleep 1
start $second
await $second cluster_state:ok
touch restarted
wait $client
cat seen
[ "$(cat seen)" = "nodes by default: 1, with a refresh interval: 2" ]
