// Runs cases with etcd's Go client and prints the server's responses. See go_client.rs.
//
// usage: client ENDPOINT[,ENDPOINT...] CASE...
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

const burst = 20_000

var key = []byte("key")

var cases = map[string]func(context.Context, *clientv3.Client){
	"put": put, "sizes": sizes, "nested": nested, "health": health, "streams": streams, "minority": minority,
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	client := must(clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")}))
	for _, name := range os.Args[2:] {
		fmt.Println("##", name)
		cases[name](ctx, client)
	}
}

func put(ctx context.Context, client *clientv3.Client) {
	_, err := client.Put(ctx, "key", "value")
	fmt.Println("plain:", err)
	_, err = pb.NewKVClient(client.ActiveConnection()).Put(ctx, &pb.PutRequest{Key: key}, grpc.UseCompressor(gzip.Name))
	fmt.Println("gzip:", err)
}

func sizes(ctx context.Context, client *clientv3.Client) {
	for _, kib := range []int{1535, 1536, 2047, 2048} {
		_, err := pb.NewKVClient(client.ActiveConnection()).Put(ctx, &pb.PutRequest{Key: key, Value: make([]byte, kib<<10)})
		fmt.Println(kib, "KiB:", err)
	}
}

func nested(ctx context.Context, client *clientv3.Client) {
	for _, depth := range []int{40, 130} {
		op := clientv3.OpPut("depth", fmt.Sprint(depth))
		for range depth {
			op = clientv3.OpTxn(nil, []clientv3.Op{op}, nil)
		}
		_, err := client.Do(ctx, op)
		fmt.Println(depth, "deep:", err, must(client.Get(ctx, "depth")).Kvs)
	}
}

func health(ctx context.Context, client *clientv3.Client) {
	service := healthpb.NewHealthClient(client.ActiveConnection())
	for _, name := range []string{"", "etcdserverpb.KV", "other"} {
		request := &healthpb.HealthCheckRequest{Service: name}
		checked, err := service.Check(ctx, request)
		watched := must(must(service.Watch(ctx, request)).Recv())
		fmt.Printf("%q: check %v %v, watch %v\n", name, checked.GetStatus(), err, watched.Status)
	}
}

// streams checks that a half-closed watch stream outlives bursts and timeouts on its connection.
func streams(ctx context.Context, cluster *clientv3.Client) {
	client := must(clientv3.New(clientv3.Config{Endpoints: cluster.Endpoints()[:1]}))
	watch := must(pb.NewWatchClient(client.ActiveConnection()).Watch(ctx))
	exchange(watch, func(n int) *pb.WatchRequest {
		create := &pb.WatchCreateRequest{Key: fmt.Append(nil, "watched/", n)}
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	})

	lease := must(client.Grant(ctx, 600))
	renewals := must(pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(ctx))
	last := exchange(renewals, func(int) *pb.LeaseKeepAliveRequest { return &pb.LeaseKeepAliveRequest{ID: int64(lease.ID)} })
	fmt.Println("last renewal:", last.TTL)

	var calls sync.WaitGroup
	for range 500 {
		calls.Go(func() {
			short, cancel := context.WithTimeout(ctx, 5*time.Millisecond)
			defer cancel()
			_, _ = client.Get(short, "absent") // It may succeed or time out.
		})
	}
	calls.Wait()

	must(client.Put(ctx, "watched/7", "value"))
	fmt.Println("event for watch", must(watch.Recv()).WatchId)
}

type stream[Request, Response any] interface {
	Send(Request) error
	Recv() (Response, error)
	CloseSend() error
}

// exchange sends a burst of requests, closes the sending side and returns the response to the last request.
func exchange[Request, Response any](s stream[Request, Response], request func(int) Request) (last Response) {
	go func() {
		for n := range burst {
			_ = s.Send(request(n)) // Recv reports the error.
		}
		_ = s.CloseSend()
	}()
	for range burst {
		last = must(s.Recv())
	}
	return last
}

// minority expects a member that has lost its peers. The calls end at the server's time limit, not at the client's.
func minority(ctx context.Context, client *clientv3.Client) {
	for must(client.Status(ctx, client.Endpoints()[0])).Leader != 0 {
		time.Sleep(100 * time.Millisecond)
	}
	// A plain connection, because the client's own would retry.
	connection := must(grpc.Dial(client.Endpoints()[0], grpc.WithInsecure()))
	kv, leases := pb.NewKVClient(connection), pb.NewLeaseClient(connection)
	var put, remove, grant, get error
	var calls sync.WaitGroup
	calls.Go(func() { _, put = kv.Put(ctx, &pb.PutRequest{Key: key}) })
	calls.Go(func() { _, remove = kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: key}) })
	calls.Go(func() { _, grant = leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 60}) })
	calls.Go(func() { _, get = kv.Range(ctx, &pb.RangeRequest{Key: key}) })
	calls.Wait()
	fmt.Printf("put: %v\ndelete: %v\ngrant: %v\nget: %v\nclient's deadline: %v\n", put, remove, grant, get, ctx.Err())
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
