// franz-go as a producer or a group consumer. test_clients.py describes the interface.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	role, brokers, topic := os.Args[1], kgo.SeedBrokers(strings.Split(os.Args[2], ",")...), os.Args[3]
	if role == "produce" {
		produce(brokers, topic)
	} else if role == "follow" {
		follow(brokers, topic)
	} else {
		consume(brokers, topic)
	}
}

func produce(brokers kgo.Opt, topic string) {
	client, err := kgo.NewClient(brokers)
	check(err)
	defer client.Close()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		record := &kgo.Record{Topic: topic, Value: []byte(lines.Text())}
		client.Produce(context.Background(), record, func(_ *kgo.Record, err error) { check(err) })
	}
	check(client.Flush(context.Background()))
}

func consume(brokers kgo.Opt, topic string) {
	onAssigned := kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, partitions map[string][]int32) {
		log.Println("assigned:", partitions)
	})
	client, err := kgo.NewClient(brokers, kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic), onAssigned)
	check(err)
	defer client.Close()
	running, stop := context.WithCancel(context.Background())
	go func() {
		io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	for fetches := client.PollFetches(running); running.Err() == nil; fetches = client.PollFetches(running) {
		check(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println(string(record.Value)) })
		check(client.CommitUncommittedOffsets(context.Background()))
	}
}

// follow has the default settings, and so commits by itself. ../test_restore.py uses it.
func follow(brokers kgo.Opt, topic string) {
	client, err := kgo.NewClient(brokers, kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic))
	check(err)
	for {
		fetches := client.PollFetches(context.Background())
		fetches.EachError(func(_ string, _ int32, err error) { log.Println(err) })
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println(string(record.Value)) })
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
