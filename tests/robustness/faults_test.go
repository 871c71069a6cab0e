package robustness

// This file has the faults. Each one ends its own disturbance before it returns.

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
)

// faultDuration is longer than the longest election timeout, so that the others elect a leader.
const faultDuration = 6 * time.Second

func killLeader(c *cluster, _ *client.RecordingClient) {
	leader, followers := c.roles()
	c.stop(leader, syscall.SIGKILL)
	time.Sleep(settleTime)
	c.start(leader, followers[0])
}

func killQuorum(c *cluster, _ *client.RecordingClient) {
	leader, followers := c.roles()
	killed := append([]*server{leader}, followers[:len(c.servers)/2]...)
	for _, s := range killed {
		c.stop(s, syscall.SIGKILL)
	}
	for _, s := range killed {
		c.start(s, c.except(killed...)[0])
	}
}

func pauseLeader(c *cluster, _ *client.RecordingClient) {
	leader, _ := c.roles()
	c.must(leader.process.Process.Signal(syscall.SIGSTOP))
	time.Sleep(faultDuration)
	c.must(leader.process.Process.Signal(syscall.SIGCONT))
}

// isolateLeader leaves the leader with the largest minority.
func isolateLeader(c *cluster, _ *client.RecordingClient) {
	leader, followers := c.roles()
	c.partition(append([]*server{leader}, followers[:len(c.servers)/2-1]...)...)
	time.Sleep(faultDuration)
	c.heal()
}

// blockLeaderOutgoing is a one-way partition: the followers still reach the leader.
func blockLeaderOutgoing(c *cluster, _ *client.RecordingClient) {
	leader, followers := c.roles()
	for _, follower := range followers {
		follower.blockConnectionsFrom(c.t, leader.host)
	}
	time.Sleep(faultDuration)
	c.heal()
}

// blockLeaderIncoming is a one-way partition: the leader still reaches the followers.
func blockLeaderIncoming(c *cluster, _ *client.RecordingClient) {
	leader, followers := c.roles()
	for _, follower := range followers {
		leader.blockConnectionsFrom(c.t, follower.host)
	}
	time.Sleep(faultDuration)
	c.heal()
}

func transferLeadership(c *cluster, _ *client.RecordingClient) {
	c.until("a leader transfer", func(ctx context.Context) error {
		leader, followers := c.roles()
		_, err := leader.client.MoveLeader(ctx, c.memberID(followers[0]))
		return err
	})
}

// fenceFollower keeps the Kubernetes writes of one follower out of the log for a while.
func fenceFollower(c *cluster, recorded *client.RecordingClient) {
	_, followers := c.roles()
	key := fmt.Sprintf("/k3s-server/fence/%x", c.memberID(followers[0]))
	c.until("the fence", func(ctx context.Context) error {
		_, err := recorded.Put(ctx, key, time.Now().String())
		return err
	})
	// The comparison fails, so this write changes nothing if the fence lets it through.
	ctx, cancel := context.WithTimeout(context.Background(), faultDuration/2)
	defer cancel()
	never := clientv3.Compare(clientv3.ModRevision("/registry/fenced"), "=", 1)
	if _, err := followers[0].client.Txn(ctx).If(never).Then(clientv3.OpPut("/registry/fenced", "")).Commit(); err == nil {
		c.t.Errorf("%s committed a Kubernetes write although it was fenced", followers[0].name())
	}
	c.until("the removal of the fence", func(ctx context.Context) error {
		_, err := recorded.Delete(ctx, key)
		return err
	})
}

// replaceFollower removes a member, and lets a server with an empty card join in its place.
func replaceFollower(c *cluster, _ *client.RecordingClient) {
	leader, followers := c.roles()
	replaced, id := followers[0], c.memberID(followers[0])
	c.stop(replaced, syscall.SIGKILL)
	c.until("the removal of "+replaced.name(), func(ctx context.Context) error {
		_, err := leader.client.MemberRemove(ctx, id)
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			return nil
		}
		return err
	})
	c.must(os.RemoveAll(replaced.dataDir()))
	c.start(replaced, leader)
}

// upgradeOneByOne restarts each server with the release under test.
func upgradeOneByOne(c *cluster, _ *client.RecordingClient) {
	for _, s := range c.servers {
		c.stop(s, syscall.SIGTERM)
		s.binary = os.Getenv("BIN")
		c.start(s, c.except(s)[0])
		c.waitUntilHealthy()
		time.Sleep(settleTime)
	}
}

// appendNoOp appends an entry of this many random bytes to the log, without changing any key.
func (c *cluster) appendNoOp(s *server, size int) {
	value := make([]byte, size)
	rand.Read(value)
	c.until("a write without effect", func(ctx context.Context) error {
		never := clientv3.Compare(clientv3.ModRevision("no-op"), "=", 1)
		_, err := s.client.Txn(ctx).If(never).Then(clientv3.OpPut("no-op", string(value))).Commit()
		return err
	})
}

// snapshotFault makes a follower install a snapshot while clients read from it.
type snapshotFault struct{ follower *server }

// purgedLogMiB exceeds the part of its log that a server keeps, plus the interval of checkpoints.
const purgedLogMiB = 72

// prepare isolates a follower, and writes so much that the others purge the entries that it lacks.
// That happens before the traffic, so the logs still hold the whole history at the end.
func (f *snapshotFault) prepare(c *cluster, _ []string) {
	leader, followers := c.roles()
	f.follower = followers[0]
	c.partition(f.follower)
	for range purgedLogMiB {
		c.appendNoOp(leader, 1<<20)
	}
	// The leader keeps what it is sending until the first checkpoint after it has given the connection up.
	c.until("a purge of the leader's log", func(context.Context) error {
		c.appendNoOp(leader, 1<<20)
		if !regexp.MustCompile(`(?m)^k3s_server_wal_segments_live [1-8]$`).Match(c.metrics(leader)) {
			return errors.New("the log still has the follower's entries")
		}
		return nil
	})
}

func (c *cluster) metrics(s *server) []byte {
	response, err := http.Get("http://" + s.port(metricsPort) + "/metrics")
	c.must(err)
	defer response.Body.Close()
	metrics, err := io.ReadAll(response.Body)
	c.must(err)
	return metrics
}

func (f *snapshotFault) inject(c *cluster, _ *client.RecordingClient) {
	c.heal()
	c.waitUntilHealthy()
	metrics := c.metrics(f.follower)
	if !regexp.MustCompile(`(?m)^k3s_server_raft_snapshots_installed_total [1-9]`).Match(metrics) {
		c.t.Errorf("%s caught up without installing a snapshot", f.follower.name())
	}
}
