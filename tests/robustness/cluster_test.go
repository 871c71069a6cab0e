package robustness

// This file starts, stops and inspects the servers of one cluster.

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// hangTimeout is the time after which a step counts as hung, however busy the machine is.
const hangTimeout = 2 * time.Minute

// datastore is the program under test: k3s-server, or etcd as the control.
type datastore interface {
	// arguments returns the command line of a server. A server without data joins through seed.
	arguments(c *cluster, s, seed *server) []string
	// committedEntries reads the log of a stopped server.
	committedEntries(s *server) ([]dumpedEntry, error)
}

type server struct {
	host
	binary  string
	dir     string
	process *exec.Cmd
	// client is connected to this server only, and does not record its requests.
	client *clientv3.Client
}

func (s *server) dataDir() string  { return filepath.Join(s.dir, "data") }
func (s *server) endpoint() string { return "http://" + s.port(clientPort) }

func (s *server) status() (*clientv3.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	return s.client.Status(ctx, s.endpoint())
}

type cluster struct {
	t       *testing.T
	store   datastore
	servers []*server
}

// startCluster starts the servers below dir, and waits until all of them vote.
func startCluster(t *testing.T, dir string, store datastore, binary string, size int) *cluster {
	c := &cluster{t: t, store: store}
	for _, h := range newHosts(t, size) {
		s := &server{host: h, binary: binary, dir: filepath.Join(dir, h.name())}
		c.must(os.MkdirAll(s.dir, 0o700))
		var err error
		s.client, err = clientv3.New(clientv3.Config{Endpoints: []string{s.endpoint()}, Logger: zap.NewNop()})
		c.must(err)
		t.Cleanup(func() {
			c.stop(s, syscall.SIGKILL)
			s.client.Close()
		})
		c.servers = append(c.servers, s)
	}
	for _, s := range c.servers {
		c.start(s, c.servers[0])
	}
	c.waitUntilHealthy()
	return c
}

func (c *cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// until repeats an attempt until it succeeds, and fails the test with the last error.
func (c *cluster) until(what string, attempt func(context.Context) error) {
	c.t.Helper()
	for deadline := time.Now().Add(hangTimeout); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		err := attempt(ctx)
		cancel()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			c.t.Fatalf("timed out waiting for %s: %v", what, err)
		}
	}
}

func (c *cluster) start(s, seed *server) {
	log, err := os.OpenFile(filepath.Join(s.dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	c.must(err)
	defer log.Close()
	// `ip netns exec` replaces itself with the server, so signals reach the server.
	arguments := append([]string{"netns", "exec", s.name(), s.binary}, c.store.arguments(c, s, seed)...)
	s.process = exec.Command("ip", arguments...)
	s.process.Stdout, s.process.Stderr = log, log
	c.must(s.process.Start())
}

func (c *cluster) stop(s *server, signal syscall.Signal) {
	if s.process == nil {
		return
	}
	c.must(s.process.Process.Signal(signal))
	// The exit status of a killed server is an error by design.
	_ = s.process.Wait()
	s.process = nil
}

// waitUntilHealthy waits until every server serves linearizable reads and every member votes.
func (c *cluster) waitUntilHealthy() {
	c.t.Helper()
	for _, s := range c.servers {
		c.until(s.name()+" to serve as a voter", func(ctx context.Context) error {
			if _, err := s.client.Get(ctx, "health"); err != nil {
				return err
			}
			list, err := s.client.MemberList(ctx)
			if err != nil {
				return err
			}
			voters := 0
			for _, member := range list.Members {
				if !member.IsLearner {
					voters++
				}
			}
			if voters != len(c.servers) {
				return fmt.Errorf("%d of %d servers vote", voters, len(c.servers))
			}
			return nil
		})
	}
}

func (c *cluster) memberID(s *server) (id uint64) {
	c.until("the status of "+s.name(), func(context.Context) error {
		status, err := s.status()
		if err == nil {
			id = status.Header.MemberId
		}
		return err
	})
	return id
}

// roles returns the leader and the other servers.
func (c *cluster) roles() (leader *server, followers []*server) {
	c.until("a leader", func(context.Context) error {
		for _, s := range c.servers {
			if status, err := s.status(); err == nil && status.Leader == status.Header.MemberId {
				leader = s
				return nil
			}
		}
		return errors.New("no server reports that it leads")
	})
	return leader, c.except(leader)
}

func (c *cluster) except(excluded ...*server) []*server {
	return slices.DeleteFunc(slices.Clone(c.servers), func(s *server) bool {
		return slices.Contains(excluded, s)
	})
}

// partition cuts all connections between the given servers and the others, in both directions.
func (c *cluster) partition(side ...*server) {
	for _, inside := range side {
		for _, outside := range c.except(side...) {
			inside.blockConnectionsFrom(c.t, outside.host)
			outside.blockConnectionsFrom(c.t, inside.host)
		}
	}
}

func (c *cluster) heal() {
	for _, s := range c.servers {
		s.unblock(c.t)
	}
}
