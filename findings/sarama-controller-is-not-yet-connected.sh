#!/usr/bin/env bash
# Sarama 1.46.1: a Client is safe for concurrent use, but if two goroutines call Controller() at once, one can get a broker on
# which a request fails with "broker not connected", although the server is healthy. The first call marks the broker as open
# before it begins to connect. Terraform's provider Mongey/kafka 0.13.1 fails in this way when it reads several topics.
# The script makes the second call from the logger, because Sarama warns about the configuration between those two steps.
# Seen: "first: <nil>; second: kafka: broker not connected".
# Needs Go. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >gap_test.go <<'END'
package finding

import (
	"fmt"
	"log"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
)

// Runs a function while the first warning is being written.
type logWriter struct{ during func() }

func (w *logWriter) Write(line []byte) (int, error) {
	if during := w.during; during != nil && strings.Contains(string(line), "MaxWaitTime") {
		w.during = nil
		during()
	}
	return len(line), nil
}

func TestGap(t *testing.T) {
	server := sarama.NewMockBroker(t, 1)
	defer server.Close()
	server.SetHandlerByMap(map[string]sarama.MockResponse{
		"ApiVersionsRequest": sarama.NewMockApiVersionsResponse(t),
		"MetadataRequest":    sarama.NewMockMetadataResponse(t).SetBroker(server.Addr(), 1).SetController(1),
	})
	config := sarama.NewConfig()
	config.Consumer.MaxWaitTime = 50 * time.Millisecond
	writer := &logWriter{}
	sarama.Logger = log.New(writer, "", 0)
	client, err := sarama.NewClient([]string{server.Addr()}, config)
	if err != nil {
		t.Fatal(err)
	}
	request := func() error {
		controller, err := client.Controller()
		if err == nil {
			_, err = controller.GetMetadata(&sarama.MetadataRequest{})
		}
		return err
	}
	second := make(chan error, 1)
	writer.during = func() {
		go func() { second <- request() }()
		time.Sleep(time.Second)
	}
	first := request()
	fmt.Printf("first: %v; second: %v\n", first, <-second)
}
END
go mod init finding 2>/dev/null
go get github.com/IBM/sarama@v1.46.1 2>/dev/null
seen=$(go test -mod=mod -vet=off | grep '^first')
echo "$seen"
[ "$seen" = "first: <nil>; second: kafka: broker not connected" ]
