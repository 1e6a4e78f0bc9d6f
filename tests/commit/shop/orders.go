// Places the orders that its input names, with go-redis' default settings. See test_shop.py.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func place(ctx context.Context, client *redis.Client, order string) {
	for {
		transaction := client.TxPipeline()
		transaction.Do(ctx, "TXN.ONCE", order, 3600)
		transaction.Do(ctx, "KV.PUT", "order/"+order, "paid")
		transaction.Incr(ctx, "parcels:"+order)
		event := transaction.Do(ctx, "MQ.PRODUCE", "orders", order, order)
		_, err := transaction.Exec(ctx)
		if errors.Is(err, redis.TxFailedErr) {
			fmt.Println(order, "null")
			return
		}
		if err == nil {
			position := event.Val().([]any)
			fmt.Println(order, position[0], position[1])
			return
		}
		fmt.Fprintln(os.Stderr, "sent again:", err)
		time.Sleep(100 * time.Millisecond)
	}
}

func main() {
	client := redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + os.Args[1]})
	orders := make(chan string, 1<<16)
	for range 8 {
		go func() {
			for order := range orders {
				place(context.Background(), client, order)
			}
		}()
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		orders <- input.Text()
	}
}
