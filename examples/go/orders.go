package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"strconv"

	"github.com/jackc/pgx/v5"
	"github.com/redis/go-redis/v9"
)

const cardLimit = 1000

var errDeclined = errors.New("declined")

type orderPaid struct {
	Amount int64 `json:"amount"`
}

func (s *shop) pay(ctx context.Context, id int64) (string, error) {
	err := pgx.BeginFunc(ctx, s.db, func(tx pgx.Tx) error {
		var event orderPaid
		row := tx.QueryRow(ctx, "UPDATE orders SET paid = true WHERE id = $1 AND NOT paid RETURNING amount", id)
		if err := row.Scan(&event.Amount); err != nil {
			return err
		}
		var effects pgx.Batch
		effects.Queue("SELECT triune.invalidate($1, $2)", cacheDB, cacheKey(id))
		effects.Queue("SELECT triune.redis($1, 'LPUSH', 'jobs', $2::bigint)", stateDB, id)
		effects.Queue("SELECT triune.publish('orders', $1::bigint, $2::json)", id, event)
		if err := tx.SendBatch(ctx, &effects).Close(); err != nil {
			return err
		}

		if event.Amount > cardLimit {
			return errDeclined // This rolls back all four.
		}
		return nil
	})
	return "paid", err
}

func (s *shop) show(ctx context.Context, id int64) (string, error) {
	// The reply is a value and a token, of which one is nil.
	reply, err := s.cache.Do(ctx, "FILL.GET", cacheKey(id), 2000, 1000).Slice()
	if errors.Is(err, redis.Nil) {
		reply = []any{nil, nil} // Another reader has the token, and is slow.
	} else if err != nil {
		return "", err
	}
	if state, ok := reply[0].(string); ok {
		return state, nil
	}

	var state string
	err = s.db.QueryRow(ctx, "SELECT CASE WHEN paid THEN 'paid' ELSE 'new' END FROM orders WHERE id = $1", id).Scan(&state)
	token := reply[1]
	if token == nil {
		return state, err
	}
	if err != nil {
		s.cache.Do(ctx, "FILL.CANCEL", cacheKey(id), token) // The next reader need not wait.
		return "", err
	}
	// An invalidation revokes the token, so a slow reader cannot store a stale value.
	return state, s.cache.Do(ctx, "FILL.SET", cacheKey(id), token, state, "EX", 600).Err()
}

func cacheKey(id int64) string {
	return fmt.Sprintf("order:%d", id)
}

// serve turns a function of an order's id into an HTTP handler.
func serve(handle func(context.Context, int64) (string, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		id, err := strconv.ParseInt(r.PathValue("id"), 10, 64)
		if err != nil {
			http.NotFound(w, r)
			return
		}
		switch body, err := handle(r.Context(), id); {
		case err == nil:
			fmt.Fprint(w, body)
		case errors.Is(err, pgx.ErrNoRows):
			http.NotFound(w, r)
		case errors.Is(err, errDeclined):
			http.Error(w, err.Error(), http.StatusPaymentRequired)
		default:
			log.Print(err)
			http.Error(w, "internal error", http.StatusInternalServerError)
		}
	}
}
