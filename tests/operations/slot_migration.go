// Writes at a fixed rate through a cluster client while `triune slots` moves a third of the slots from group to group.
// Each write returns the key's previous value, so it also checks for a miss.
//
// A pause is the time from sending a pipeline to its last reply, including redirects. With `-pipeline 1`, the system calls
// of the client and the members alone need most of two cores.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os/exec"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
)

const writers = 16

// The destinations of the moves, in turn.
var groups = []string{"2000", "2001", "0"}

var (
	rate  = flag.Int("rate", 3000, "writes per second")
	keys  = flag.Int("keys", 300000, "keys, each with 64 bytes")
	moves = flag.Int("moves", 12, "number of moves")
	depth = flag.Int("pipeline", 16, "writes that are sent together")

	errors, misses, wrongValues atomic.Int64
)

// A writer visits its own keys in turn.
type writer struct {
	client      *redis.ClusterClient
	id, written int
}

func (w *writer) write(count int) {
	ctx, own := context.Background(), *keys/writers
	value := func(number int) string { return fmt.Sprintf("%064d", number) }
	pipeline := w.client.Pipeline()
	var sender redis.Cmdable = pipeline
	if count == 1 {
		sender = w.client
	}
	var replies []*redis.StatusCmd
	for number := w.written; number < w.written+count; number++ {
		key := fmt.Sprintf("key:%d:%d", w.id, number%own)
		replies = append(replies, sender.SetArgs(ctx, key, value(number), redis.SetArgs{Get: true}))
	}
	pipeline.Exec(ctx)
	for _, reply := range replies {
		switch previous, err := reply.Result(); {
		case err != nil && err != redis.Nil:
			if errors.Add(1) <= 5 {
				log.Print(err)
			}
		case w.written < own:
		case err == redis.Nil:
			misses.Add(1)
		case previous != value(w.written-own):
			wrongValues.Add(1)
		}
		w.written++
	}
}

// Writes each key once.
func (w *writer) writeAll() {
	for end := w.written + *keys/writers; w.written < end; {
		w.write(min(500, end-w.written))
	}
}

// Writes while `during` runs, and prints the rate and the pauses.
func measure(name string, all []*writer, during func()) {
	var done atomic.Bool
	results, began := make(chan []time.Duration), time.Now()
	interval := time.Second * writers * time.Duration(*depth) / time.Duration(*rate)
	for _, w := range all {
		go func() {
			var pauses []time.Duration
			for due := began.Add(interval / writers * time.Duration(w.id)); !done.Load(); due = due.Add(interval) {
				time.Sleep(time.Until(due))
				sent := time.Now()
				w.write(*depth)
				pauses = append(pauses, time.Since(sent).Round(10*time.Microsecond))
			}
			results <- pauses
		}()
	}
	during()
	done.Store(true)
	var pauses []time.Duration
	for range all {
		pauses = append(pauses, <-results...)
	}
	slices.Sort(pauses)
	count, seconds := len(pauses), time.Since(began).Seconds()
	reached, p99, longest := float64(count**depth)/seconds, pauses[count*99/100], pauses[count-1]
	fmt.Printf("%s: %.1f s, %.0f writes/s, pauses p50 %v, p99 %v, max %v\n", name, seconds, reached, pauses[count/2], p99, longest)
}

func main() {
	flag.Parse()
	// By default, go-redis sleeps before it retries a redirected pipeline.
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: flag.Args()[2:], MinRetryBackoff: -1, MaxRetryBackoff: -1})
	var all []*writer
	for id := range writers {
		all = append(all, &writer{client: client, id: id})
	}
	writeAll := func() {
		var group sync.WaitGroup
		for _, w := range all {
			group.Go(w.writeAll)
		}
		group.Wait()
	}
	writeAll()
	measure("at rest", all, func() { time.Sleep(3 * time.Second) })
	measure(fmt.Sprintf("%d moves", *moves), all, func() {
		for move := range *moves {
			command := exec.Command(flag.Arg(0), "slots", "move", "0-5460", "--to", groups[move%len(groups)], "--endpoints", flag.Arg(1))
			if output, err := command.CombinedOutput(); err != nil {
				log.Fatalf("%v: %s", err, output)
			}
		}
	})
	writeAll()
	fmt.Printf("errors %d, misses %d, wrong values %d\n", errors.Load(), misses.Load(), wrongValues.Load())
	if errors.Load()+misses.Load()+wrongValues.Load() > 0 {
		log.Fatal("the client noticed the moves")
	}
}
