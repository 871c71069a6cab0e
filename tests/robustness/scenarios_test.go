// Package robustness checks k3s-server with code that this project did not write: the traffic
// generators, the linearizability model and the watch validation of etcd's robustness tests.
//
// `make test-robustness` runs it as root; the script `run` lists the variables. Each test starts a
// new cluster, because etcd's model begins with an empty datastore. Histories are short, because
// the cost of the linearizability check grows steeply with the number of failed requests.
package robustness

import (
	"os"
	"testing"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

func ours(size int, load traffic.Traffic, faults ...fault) scenario {
	return scenario{store: k3sServer{}, binary: os.Getenv("BIN"), size: size, traffic: load, faults: faults}
}

func TestThreeServersWithKillsAndPauses(t *testing.T) {
	ours(3, traffic.EtcdPutDeleteLease, killLeader, pauseLeader, transferLeadership, killQuorum).mustPass(t)
}

func TestThreeServersWithPartitions(t *testing.T) {
	ours(3, traffic.Kubernetes, isolateLeader, blockLeaderOutgoing, blockLeaderIncoming).mustPass(t)
}

func TestThreeServersWithFenceAndReplacedMember(t *testing.T) {
	ours(3, traffic.Kubernetes, fenceFollower, replaceFollower).mustPass(t)
}

func TestFiveServers(t *testing.T) {
	ours(5, traffic.Kubernetes, isolateLeader, transferLeadership, blockLeaderOutgoing, killQuorum).mustPass(t)
}

func TestRollingUpgradeFromThePreviousRelease(t *testing.T) {
	s := ours(3, traffic.Kubernetes, upgradeOneByOne)
	s.binary = os.Getenv("PREVIOUS")
	s.mustPass(t)
}

func TestFollowerInstallsSnapshotWhileClientsRead(t *testing.T) {
	var snapshot snapshotFault
	s := ours(3, traffic.EtcdPutDeleteLease, snapshot.inject)
	s.prepare = snapshot.prepare
	s.mustPass(t)
}

// A failure here means that the driver is wrong.
func TestControlPassesOnEtcd(t *testing.T) {
	s := ours(3, traffic.Kubernetes, killLeader, pauseLeader, isolateLeader, transferLeadership)
	s.store, s.binary = etcd{}, os.Getenv("ETCD")
	s.mustPass(t)
}

func TestPlantedStaleReadsAreDetected(t *testing.T) {
	s := ours(3, traffic.EtcdPut, func(c *cluster, _ *client.RecordingClient) {
		c.partition(c.servers[2])
		time.Sleep(faultDuration)
		c.heal()
	})
	s.prepare = func(c *cluster, endpoints []string) { endpoints[2] = c.proxy(c.servers[2], staleReads) }
	if verdict := s.run(t).Linearization; verdict.Status != validate.Failure {
		t.Errorf("expected a violation of linearizability, got %q", verdict.Result)
	}
}

func TestPlantedLostWatchEventsAreDetected(t *testing.T) {
	s := ours(3, traffic.Kubernetes, transferLeadership)
	s.prepare = func(c *cluster, endpoints []string) { endpoints[2] = c.proxy(c.servers[2], droppedWatchResponses()) }
	if verdict := s.run(t).Watch; verdict.Status != validate.Failure {
		t.Errorf("expected a violation of the watch guarantees, got %q", verdict)
	}
}
