// go-redis with default settings. See test_clients.py.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil && err != redis.Nil {
		panic(err)
	}
	return value
}

func check(holds bool) {
	if !holds {
		panic("wrong reply")
	}
}

func keepsValues(client redis.Cmdable, value string) bool {
	must(client.Set(ctx, "go:key", value, 0).Result())
	return must(client.Get(ctx, "go:key").Result()) == value &&
		must(client.Expire(ctx, "go:key", 100*time.Second).Result()) &&
		must(client.RPush(ctx, "go:list", value).Result()) == 1 &&
		must(client.LPop(ctx, "go:list").Result()) == value
}

func main() {
	cluster := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{"127.0.0.1:" + os.Args[2]}})
	check(keepsValues(cluster, "cluster"))
	cluster.Close()

	addr := "127.0.0.1:" + os.Args[1]
	client := redis.NewClient(&redis.Options{Addr: addr})
	other := redis.NewClient(&redis.Options{Addr: addr, DB: 8})
	subscriber := client.Subscribe(ctx, "go")
	must(subscriber.Receive(ctx))
	events := subscriber.ChannelWithSubscriptions()
	for round := 0; ; round++ {
		value := fmt.Sprint(round)
		check(keepsValues(other, value))
		check(must(client.Publish(ctx, "go", value).Result()) <= 1)
		for event := range events {
			if message, isMessage := event.(*redis.Message); !isMessage {
				check(must(client.Publish(ctx, "go", value).Result()) == 1)
			} else if message.Payload == value {
				break
			}
		}
		check(keepsValues(client, value))
		fmt.Println("ok")
	}
}
