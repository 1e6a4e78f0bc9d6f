// rueidis with default settings, which include its client-side cache. See test_clients.py.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/redis/rueidis"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil && !rueidis.IsRedisNil(err) {
		panic(err)
	}
	return value
}

type pair struct{ writer, reader rueidis.Client }

func connect(port string, db int) pair {
	option := rueidis.ClientOption{InitAddress: []string{"127.0.0.1:" + port}, SelectDB: db}
	return pair{must(rueidis.NewClient(option)), must(rueidis.NewClient(option))}
}

// Writes the value and waits until the reader finds it in its own cache. The previous value is cached for an hour, so
// only an invalidation can remove it. Returns false if the server has lost the value.
func (p pair) caches(value string) bool {
	const key = "rueidis:key"
	must(p.writer.Do(ctx, p.writer.B().Set().Key(key).Value(value).Build()).ToString())
	for {
		reply := p.reader.DoCache(ctx, p.reader.B().Get().Key(key).Cache(), time.Hour)
		if must(reply.ToString()) == value && reply.IsCacheHit() {
			return true
		}
		if must(p.writer.Do(ctx, p.writer.B().Get().Key(key).Build()).ToString()) == "" {
			return false
		}
	}
}

func main() {
	cluster := connect(os.Args[2], 0)
	if !cluster.caches("first") || !cluster.caches("second") {
		panic("lost a value in cluster mode")
	}
	cluster.writer.Close()
	cluster.reader.Close()

	databases := []pair{connect(os.Args[1], 0), connect(os.Args[1], 8)}
	for round := 0; ; round++ {
		for _, database := range databases {
			if !database.caches(fmt.Sprint(round)) {
				panic("lost a value")
			}
		}
		fmt.Println("ok")
	}
}
