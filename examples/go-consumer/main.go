// Billing reads orders, and charges each exactly once: the customer's balance, the invoice and the
// consumer group's offset change in one MULTI.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/twmb/franz-go/pkg/kgo"
)

const group = "billing"

func main() {
	brokers := flag.String("brokers", "127.0.0.1:9092", "Kafka addresses of the members")
	address := flag.String("redis", "127.0.0.1:6379", "Redis address of a member")
	flag.Parse()

	cache := redis.NewClient(&redis.Options{Addr: *address})
	queue, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(*brokers, ",")...),
		kgo.ConsumerGroup(group),
		kgo.ConsumeTopics("orders"),
		kgo.SessionTimeout(6*time.Second),
		kgo.HeartbeatInterval(time.Second),
		kgo.DisableAutoCommit(), // MQ.COMMIT does it
	)
	if err != nil {
		log.Fatal(err)
	}
	ctx := context.Background()
	for {
		fetches := queue.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		fetches.EachRecord(func(order *kgo.Record) {
			// Never go on after an error: the next order would move the cursor past this one.
			for err := charge(ctx, cache, order); err != nil; err = charge(ctx, cache, order) {
				log.Print(err)
				time.Sleep(time.Second)
			}
		})
	}
}

// charge is safe to repeat, also after a lost reply. An order's key is the customer, and its value the amount.
func charge(ctx context.Context, cache *redis.Client, order *kgo.Record) error {
	cursor := fmt.Sprintf("%s/%s/%d", group, order.Topic, order.Partition)
	_, err := cache.TxPipelined(ctx, func(tx redis.Pipeliner) error {
		// The guard: nothing happens if any consumer has passed this order.
		tx.Do(ctx, "TXN.ADVANCE", cursor, order.Offset, order.Offset+1)
		tx.Do(ctx, "INCRBY", "balance:"+string(order.Key), order.Value)
		tx.Do(ctx, "MQ.PRODUCE", "invoices", order.Key, order.Value, "HEADER", "type", "Invoiced")
		tx.Do(ctx, "MQ.COMMIT", group, order.Topic, order.Partition, order.Offset+1)
		return nil
	})
	if errors.Is(err, redis.TxFailedErr) {
		log.Printf("order %d of partition %d was already charged", order.Offset, order.Partition)
		return nil
	}
	return err
}
