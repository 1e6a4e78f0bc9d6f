// The Go clients of `test_single_sign_on.py`, which describes the arguments.
package main

import (
	"context"
	"encoding/json"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"
	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/auth"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

var (
	name, addresses, tokenURL = os.Args[1], strings.Split(os.Args[2], ","), os.Args[3]
	ctx                       = context.Background()
)

func main() {
	clients := map[string]func() func(){"franz-go": franzGo, "sarama": withSarama, "go-redis": goRedis, "etcd": etcd}
	call := clients[name]()
	end := time.Now().Add(time.Duration(must(strconv.Atoi(os.Args[4]))) * time.Second)
	for time.Now().Before(end) {
		call()
		time.Sleep(500 * time.Millisecond)
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func newToken() string {
	response := must(http.Get(tokenURL))
	defer response.Body.Close()
	var answer map[string]any
	check(json.NewDecoder(response.Body).Decode(&answer))
	return answer["access_token"].(string)
}

func renew(use func(token string)) {
	for range time.Tick(5 * time.Second) {
		use(newToken())
	}
}

func franzGo() func() {
	login := oauth.Oauth(func(context.Context) (oauth.Auth, error) { return oauth.Auth{Token: newToken()}, nil })
	client := must(kgo.NewClient(kgo.SeedBrokers(addresses...), kgo.SASL(login), kgo.ConsumerGroup(name), kgo.ConsumeTopics(name)))
	return func() {
		check(client.ProduceSync(ctx, &kgo.Record{Topic: name}).FirstErr())
		check(client.PollFetches(ctx).Err())
	}
}

type saramaTokens struct{}

func (saramaTokens) Token() (*sarama.AccessToken, error) {
	return &sarama.AccessToken{Token: newToken()}, nil
}

func withSarama() func() {
	config := sarama.NewConfig()
	config.Net.SASL.Enable = true
	config.Net.SASL.Mechanism = sarama.SASLTypeOAuth
	config.Net.SASL.TokenProvider = saramaTokens{}
	config.Producer.Return.Successes = true
	producer := must(sarama.NewSyncProducer(addresses, config))
	return func() {
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: name})
		check(err)
	}
}

type redisTokens struct{}

func (redisTokens) Subscribe(listener auth.CredentialsListener) (auth.Credentials, auth.UnsubscribeFunc, error) {
	go renew(func(token string) { listener.OnNext(auth.NewBasicCredentials("default", token)) })
	return auth.NewBasicCredentials("default", newToken()), func() error { return nil }, nil
}

// Without a limit, the pool opens another connection after each token, and never uses one that has logged in again.
func goRedis() func() {
	options := redis.Options{Addr: addresses[0], StreamingCredentialsProvider: redisTokens{}, MaxRetries: -1, MaxActiveConns: 1}
	client := redis.NewClient(&options)
	first := must(client.ClientID(ctx).Result())
	return func() {
		check(client.Incr(ctx, name).Err())
		if must(client.ClientID(ctx).Result()) != first {
			log.Panic("the client has another connection")
		}
	}
}

// etcdTokens gives each call the newest token.
type etcdTokens struct{ atomic.Value }

func (tokens *etcdTokens) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"token": tokens.Load().(string)}, nil
}

func (*etcdTokens) RequireTransportSecurity() bool { return false }

// One watch and one lease last for the whole run. A second client, whose watches come and go, shares one stream.
func etcd() func() {
	tokens := &etcdTokens{}
	tokens.Store(newToken())
	go renew(func(token string) { tokens.Store(token) })
	config := clientv3.Config{Endpoints: addresses, DialOptions: []grpc.DialOption{grpc.WithPerRPCCredentials(tokens)}}
	client, other := must(clientv3.New(config)), must(clientv3.New(config))
	lease := must(client.Grant(ctx, 20)).ID
	must(client.KeepAlive(ctx, lease))
	first := must(client.Get(ctx, "app")).Header.Revision + 1
	lasting := client.Watch(ctx, "app", clientv3.WithRev(first))
	other.Watch(ctx, "app/idle")
	return func() {
		revision := must(client.Put(ctx, "app", "value", clientv3.WithLease(lease))).Header.Revision
		brief, cancel := context.WithCancel(ctx)
		defer cancel()
		for index, watch := range []clientv3.WatchChan{lasting, other.Watch(brief, "app", clientv3.WithRev(revision))} {
			response := <-watch
			check(response.Err())
			if len(response.Events) != 1 || response.Events[0].Kv.ModRevision != revision {
				log.Panicf("watch %d expects revision %d, and has got %+v", index, revision, response)
			}
		}
	}
}
