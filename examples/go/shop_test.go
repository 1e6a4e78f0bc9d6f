package main

import (
	"context"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

var testDB *pgxpool.Pool

// TestMain gives each run a new database. Triune does not read one that an earlier cluster has read.
func TestMain(m *testing.M) {
	onServer("DROP DATABASE IF EXISTS test_shop")
	onServer("CREATE DATABASE test_shop")
	defer onServer("DROP DATABASE test_shop")
	testDB = connectAndMigrate(context.Background(), "test_shop")
	defer testDB.Close()
	m.Run()
}

func TestPaymentCalls(t *testing.T) {
	ctx := t.Context()
	tx, err := testDB.Begin(ctx)
	noError(t, err)
	defer tx.Rollback(ctx)
	_, err = tx.Exec(ctx, "INSERT INTO orders (id, amount) VALUES (1, 30)")
	noError(t, err)

	s := &shop{db: tx}
	_, err = s.pay(ctx, 1)
	noError(t, err)
	want := []string{"INVALIDATE order:1", "LPUSH jobs 1", `MQ.PRODUCE orders 1 {"amount":30}`}
	if got := pending(t, tx); !slices.Equal(got, want) {
		t.Errorf("got the calls %q, want %q", got, want)
	}
}

func TestPaymentEffects(t *testing.T) {
	if os.Getenv("REDIS_URL") == "" {
		t.Skip("needs `triune dev --`")
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	s := &shop{db: testDB, state: connectRedis(stateDB), cache: connectRedis(cacheDB)}
	_, err := s.db.Exec(ctx, "INSERT INTO orders (id, amount) VALUES (2, 30)")
	noError(t, err)
	expectState(t, s, 2, "new")

	_, err = s.pay(ctx, 2)
	noError(t, err)
	noError(t, s.state.WithTimeout(time.Minute).Do(ctx, "SOURCE.WAIT", "shop", 30_000).Err())
	expectState(t, s, 2, "paid")

	noError(t, s.shipNext(ctx))
	var shipped bool
	noError(t, s.db.QueryRow(ctx, "SELECT shipped FROM orders WHERE id = 2").Scan(&shipped))
	if !shipped {
		t.Fatal("the order is not shipped")
	}

	events := connectKafka()
	defer events.Close()
	fetches := events.PollFetches(ctx)
	noError(t, fetches.Err())
	event := fetches.Records()[0]
	noError(t, s.bill(ctx, event, -1))
	if s.bill(ctx, event, -1) == nil {
		t.Error("a redelivery has passed the guard")
	}
	if revenue := s.state.Get(ctx, "revenue").Val(); revenue != "30" {
		t.Errorf("got the revenue %q, want 30", revenue)
	}
}

func onServer(statement string) {
	ctx := context.Background()
	server, err := pgx.Connect(ctx, "dbname=postgres")
	check(err)
	defer server.Close(ctx)
	_, err = server.Exec(ctx, statement)
	check(err)
}

// pending returns the calls of a transaction, each as its command and arguments.
func pending(t *testing.T, tx pgx.Tx) []string {
	t.Helper()
	rows, _ := tx.Query(t.Context(), "SELECT array_to_string(command || args, ' ') FROM triune.pending ORDER BY n")
	calls, err := pgx.CollectRows(rows, pgx.RowTo[string])
	noError(t, err)
	return calls
}

func expectState(t *testing.T, s *shop, id int64, want string) {
	t.Helper()
	got, err := s.show(t.Context(), id)
	noError(t, err)
	if got != want {
		t.Fatalf("got the state %q, want %q", got, want)
	}
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
