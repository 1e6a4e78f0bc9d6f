#!/usr/bin/env bash
# go-redis 9.24.0 with a Redis 7.0.15 cluster: after MOVED, a single command goes to the right node at once, but a
# pipeline first sleeps for the retry backoff, as it does after a failure. While slots move, that adds at least 10 ms
# (the default) to each redirected pipeline. The backoff is 3 s here, so that it cannot be mistaken for a slow machine.
# Seen: "command waited false, pipeline waited true".
# Needs Go and Debian 12's redis-server 7.0.15. Fails if the behaviour changes.
set -euo pipefail
PATH=$("$(dirname "$0")/../scripts/install" go):$PATH
command -v redis-server >/dev/null || { apt-get update -q && apt-get install -qy 'redis-server=5:7.0.15-*'; } >/dev/null
[[ $(redis-server --version) == *v=7.0.15* ]]
dir=$(mktemp -d) owner=${PORT:-17431} pids=()
other=$((owner + 1))
trap 'kill "${pids[@]}"; wait; rm -rf "$dir"' EXIT
await() {
    for _ in $(seq 300); do [[ $(redis-cli -p "$1" cluster info 2>&1) == *"$2"* ]] && return; sleep 0.1; done
    return 1
}

cd "$dir"
for port in $owner $other; do
    redis-server --bind 127.0.0.1 --port $port --cluster-enabled yes --cluster-config-file $port.conf --save '' >/dev/null &
    pids+=($!)
    await $port cluster_state
done
redis-cli -p $owner cluster addslotsrange 0 16383 >/dev/null
redis-cli -p $owner cluster meet 127.0.0.1 $other >/dev/null
await $owner cluster_state:ok
await $other cluster_state:ok

cat >main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

const backoff = 3 * time.Second

// Uses a new client whose map of slots is out of date.
func waits(write func(*redis.ClusterClient) error) bool {
	client := redis.NewClusterClient(&redis.ClusterOptions{
		MinRetryBackoff: backoff,
		MaxRetryBackoff: backoff,
		ClusterSlots: func(context.Context) ([]redis.ClusterSlot, error) {
			return []redis.ClusterSlot{{End: 16383, Nodes: []redis.ClusterNode{{Addr: os.Args[1]}}}}, nil
		},
	})
	defer client.Close()
	began := time.Now()
	if err := write(client); err != nil {
		panic(err)
	}
	return time.Since(began) >= backoff
}

func main() {
	ctx := context.Background()
	command := waits(func(client *redis.ClusterClient) error { return client.Set(ctx, "key", 1, 0).Err() })
	pipeline := waits(func(client *redis.ClusterClient) error {
		_, err := client.Pipelined(ctx, func(pipe redis.Pipeliner) error { return pipe.Set(ctx, "key", 2, 0).Err() })
		return err
	})
	fmt.Printf("command waited %t, pipeline waited %t\n", command, pipeline)
}
GO
printf 'module finding\nrequire github.com/redis/go-redis/v9 v9.24.0\n' >go.mod
seen=$(go run -mod=mod . 127.0.0.1:$other)
echo "$seen"
[ "$seen" = "command waited false, pipeline waited true" ]
[ "$(redis-cli -p $other info errorstats | tr -d '\r' | grep MOVED)" = errorstat_MOVED:count=2 ]
