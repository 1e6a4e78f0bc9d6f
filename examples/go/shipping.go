package main

import (
	"context"
	"errors"
	"time"

	"github.com/redis/go-redis/v9"
)

func (s *shop) work(ctx context.Context) {
	for {
		retry(func() error { return s.shipNext(ctx) })
	}
}

// shipNext runs one job. It stays in the list jobs:taken until it is done, so a crash cannot lose it.
func (s *shop) shipNext(ctx context.Context) error {
	id, err := s.state.LIndex(ctx, "jobs:taken", -1).Int64()
	if errors.Is(err, redis.Nil) {
		id, err = s.state.BLMove(ctx, "jobs", "jobs:taken", "RIGHT", "LEFT", 5*time.Second).Int64()
	}
	if errors.Is(err, redis.Nil) {
		return nil
	} else if err != nil {
		return err
	}
	if _, err := s.db.Exec(ctx, "UPDATE orders SET shipped = true WHERE id = $1", id); err != nil {
		return err
	}
	return s.state.LRem(ctx, "jobs:taken", 1, id).Err()
}
