// Shop is a web server, a worker and a consumer in one process. Paying an order commits a row,
// an invalidation, a job and an event together.
package main

import (
	"cmp"
	"context"
	"log"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/pressly/goose/v3"
	"github.com/redis/go-redis/v9"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

// The cache has a database of its own, so that it can be flushed without the jobs and the revenue.
const stateDB, cacheDB = 0, 8

type shop struct {
	db           database
	state, cache *redis.Client
}

// database is a pool, or a transaction that a unit test rolls back.
type database interface {
	Begin(ctx context.Context) (pgx.Tx, error)
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

func main() {
	ctx := context.Background()
	s := &shop{db: connectAndMigrate(ctx, "shop"), state: connectRedis(stateDB), cache: connectRedis(cacheDB)}
	go s.work(ctx)
	go s.consume(ctx, connectKafka())
	http.HandleFunc("GET /orders/{id}", serve(s.show))
	http.HandleFunc("POST /orders/{id}/pay", serve(s.pay))
	check(http.ListenAndServe("127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "8000"), nil))
}

func connectAndMigrate(ctx context.Context, name string) *pgxpool.Pool {
	// pgx finds the server in PGHOST, PGPORT, PGUSER and PGPASSWORD.
	db, err := pgxpool.New(ctx, "dbname="+name)
	check(err)
	check(goose.Up(stdlib.OpenDBFromPool(db), "migrations"))
	return db
}

func connectKafka() *kgo.Client {
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(cmp.Or(os.Getenv("KAFKA_BOOTSTRAP_SERVERS"), "127.0.0.1:9092"), ",")...),
		kgo.ConsumerGroup(group),
		kgo.ConsumeTopics("orders"),
		kgo.SessionTimeout(10 * time.Second),
		kgo.DisableAutoCommit(), // MQ.COMMIT does it.
	}
	if user := os.Getenv("KAFKA_USER"); user != "" {
		login := scram.Auth{User: user, Pass: os.Getenv("KAFKA_PASSWORD")}
		options = append(options, kgo.SASL(login.AsSha256Mechanism()))
	}
	client, err := kgo.NewClient(options...)
	check(err)
	return client
}

func connectRedis(database int) *redis.Client {
	options, err := redis.ParseURL(cmp.Or(os.Getenv("REDIS_URL"), "redis://127.0.0.1:6379"))
	check(err)
	options.DB = database
	return redis.NewClient(options)
}

// retry repeats a step until it succeeds.
func retry(step func() error) {
	for err := step(); err != nil; err = step() {
		log.Print(err)
		time.Sleep(time.Second)
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
