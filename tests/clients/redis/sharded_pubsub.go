// go-redis' cluster client prints the messages of a shard channel. See test_cluster_port.py.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/redis/go-redis/v9"
)

func main() {
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{os.Args[1]}})
	for message := range client.SSubscribe(context.Background(), "{a}").Channel() {
		fmt.Println(message.Payload)
	}
}
