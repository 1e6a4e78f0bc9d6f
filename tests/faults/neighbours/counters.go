// Usage: counters PORT
// Increments counters in many slots with go-redis' cluster client. See ../test_cache_neighbours.py.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func round(client *redis.ClusterClient, last []int64) error {
	for number := range last {
		value, err := client.Incr(context.Background(), fmt.Sprintf("go-redis:%d:%d", os.Getpid(), number)).Result()
		if err != nil {
			return err
		}
		if value <= last[number] {
			log.Fatalf("counter %d went from %d to %d", number, last[number], value)
		}
		last[number] = value
	}
	return nil
}

func main() {
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{"127.0.0.1:" + os.Args[1]}})
	last := make([]int64, 24)
	for {
		if err := round(client, last); err != nil {
			log.Print(err)
		} else {
			fmt.Println("ok")
		}
		time.Sleep(50 * time.Millisecond)
	}
}
