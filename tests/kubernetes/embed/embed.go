// Package embed replaces the embedded etcd server of Kubernetes' storage tests with a Triune process.
//
// It declares only what k8s.io/apiserver uses, so a test that needs another setting fails to compile. The environment
// variable SERVER_BINARY is the path of the triune binary.
package embed

import (
	"bytes"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// Config describes a cluster of one member.
type Config struct {
	Name, Dir                        string
	ListenPeerUrls, ListenClientUrls []url.URL
	WatchProgressNotifyInterval      time.Duration

	// The tests refer to these fields. They have no effect on the member.
	AdvertisePeerUrls, AdvertiseClientUrls []url.URL
	ClientTLSInfo                          transport.TLSInfo
	InitialCluster                         string
	UnsafeNoFsync                          bool
	ZapLoggerBuilder                       any
}

func NewConfig() *Config {
	return &Config{Name: "default", WatchProgressNotifyInterval: 10 * time.Minute}
}

func (*Config) InitialClusterFromName(string) string { return "" }
func NewZapLoggerBuilder(any) any                    { return nil }

// Etcd is the handle that the tests hold.
type Etcd struct{ Server *Member }

func (e *Etcd) Close()            { e.Server.Stop() }
func (e *Etcd) Err() <-chan error { return e.Server.failure }

// StartEtcd starts a member. If the process exits before Close, Err reports its log.
func StartEtcd(config *Config) (*Etcd, error) {
	clientAddr := "127.0.0.1:" + config.ListenClientUrls[0].Port()
	command := exec.Command(os.Getenv("SERVER_BINARY"), "start",
		"--name", config.Name,
		"--data-dir", config.Dir,
		"--listeners", "etcd",
		"--etcd-addr", clientAddr,
		"--peer-addr", "127.0.0.1:"+config.ListenPeerUrls[0].Port(),
		"--etcd-watch-progress-interval", config.WatchProgressNotifyInterval.String())
	command.Env = []string{} // TRIUNE_* variables would configure the member.
	member := &Member{
		command:   command,
		clientURL: "http://" + clientAddr,
		ready:     make(chan struct{}),
		exited:    make(chan struct{}),
		failure:   make(chan error, 1),
	}
	command.Stderr = &member.log
	if err := command.Start(); err != nil {
		return nil, err
	}
	go member.awaitExit()
	go member.awaitHealth()
	return &Etcd{Server: member}, nil
}

// Member is a running `triune start`.
type Member struct {
	command       *exec.Cmd
	clientURL     string
	log           bytes.Buffer
	stopping      atomic.Bool
	ready, exited chan struct{}
	failure       chan error
}

func (m *Member) ReadyNotify() <-chan struct{} { return m.ready }
func (m *Member) Cluster() *Member             { return m }
func (m *Member) ClientURLs() []string         { return []string{m.clientURL} }

// Stop kills the process and waits for it.
func (m *Member) Stop() {
	m.stopping.Store(true)
	_ = m.command.Process.Kill() // It fails only if the process has already exited.
	<-m.exited
}

func (m *Member) awaitExit() {
	err := m.command.Wait()
	if !m.stopping.Load() {
		m.failure <- fmt.Errorf("the member exited (%v):\n%s", err, &m.log)
	}
	close(m.failure)
	close(m.exited)
}

// awaitHealth also signals readiness when the process exits, because the tests read Err only after that signal.
func (m *Member) awaitHealth() {
	defer close(m.ready)
	for !m.isHealthy() {
		select {
		case <-m.exited:
			return
		case <-time.After(20 * time.Millisecond):
		}
	}
}

func (m *Member) isHealthy() bool {
	response, err := http.Get(m.clientURL + "/health")
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}
