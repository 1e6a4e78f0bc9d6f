package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"

	"github.com/redis/go-redis/v9"
	"github.com/twmb/franz-go/pkg/kgo"
)

const group = "billing"

func (s *shop) consume(ctx context.Context, events *kgo.Client) {
	// Each partition's committed offset, as this process has last read or set it.
	expected := map[int32]int64{}
	for {
		fetches := events.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		moved := map[int32]kgo.EpochOffset{}
		for record := range fetches.RecordsAll() {
			partition := record.Partition
			if _, ok := moved[partition]; ok {
				continue
			}
			if _, ok := expected[partition]; !ok {
				expected[partition] = record.Offset
			}
			// Never continue after an error: the next event would move the offset past this one.
			retry(func() error {
				err := s.bill(ctx, record, expected[partition])
				if err == nil {
					expected[partition] = record.Offset + 1
				}
				if !errors.Is(err, redis.TxFailedErr) {
					return err
				}
				committed, err := s.state.Do(ctx, "MQ.OFFSET", group, record.Topic, partition).Int64()
				if err == nil {
					expected[partition] = committed
					moved[partition] = kgo.EpochOffset{Epoch: -1, Offset: max(committed, 0)}
				}
				return err
			})
		}
		if len(moved) > 0 {
			events.SetOffsets(map[string]map[int32]kgo.EpochOffset{"orders": moved})
		}
	}
}

// bill adds a paid order to the revenue. It changes nothing, and returns redis.TxFailedErr,
// unless the committed offset is the expected one. So it is safe to retry.
func (s *shop) bill(ctx context.Context, record *kgo.Record, expected int64) error {
	var event orderPaid
	if err := json.Unmarshal(record.Value, &event); err != nil {
		return err
	}
	_, err := s.state.TxPipelined(ctx, func(tx redis.Pipeliner) error {
		tx.IncrBy(ctx, "revenue", event.Amount)
		tx.Do(ctx, "MQ.COMMIT", group, record.Topic, record.Partition, record.Offset+1, "IF", expected)
		return nil
	})
	return err
}
