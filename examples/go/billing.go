package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"

	"github.com/redis/go-redis/v9"
	"github.com/twmb/franz-go/pkg/kgo"
)

const group = "billing"

func (s *shop) consume(ctx context.Context, events *kgo.Client) {
	for {
		fetches := events.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		for record := range fetches.RecordsAll() {
			// Never continue after an error: the next event would move the cursor past this one.
			retry(func() error { return s.bill(ctx, record) })
		}
	}
}

// bill adds a paid order to the revenue. It is safe to retry, even after a lost reply.
func (s *shop) bill(ctx context.Context, record *kgo.Record) error {
	var event orderPaid
	if err := json.Unmarshal(record.Value, &event); err != nil {
		return err
	}
	cursor := fmt.Sprintf("%s/%s/%d", group, record.Topic, record.Partition)
	_, err := s.state.TxPipelined(ctx, func(tx redis.Pipeliner) error {
		tx.Do(ctx, "TXN.ADVANCE", cursor, record.Offset, record.Offset+1)
		tx.IncrBy(ctx, "revenue", event.Amount)
		tx.Do(ctx, "MQ.COMMIT", group, record.Topic, record.Partition, record.Offset+1)
		return nil
	})
	if errors.Is(err, redis.TxFailedErr) {
		log.Printf("skipped event %d, because the cursor %s is past it", record.Offset, cursor)
		return nil
	}
	return err
}
