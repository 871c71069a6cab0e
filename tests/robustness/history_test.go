package robustness

// This file records a history with etcd's traffic generators, and validates it with etcd's model.

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

const (
	// The cost of the linearizability check grows steeply with the history, so the rate is low.
	requestsPerSecond = 100
	// A history with fewer successful requests or watch events than this proves too little.
	minimumHistory = 200
	// settleTime is how long clients use the healthy cluster before and after each fault.
	settleTime = 2 * time.Second
	// lastKey is the key of the write that ends every history.
	lastKey = "last"
)

type scenario struct {
	store   datastore
	binary  string
	size    int
	traffic traffic.Traffic
	// prepare runs before the traffic, and may replace the endpoints that the clients use.
	prepare func(c *cluster, endpoints []string)
	faults  []fault
}

// fault disturbs the cluster and ends the disturbance. Writes must go through the recording client.
type fault func(c *cluster, recorded *client.RecordingClient)

// run returns etcd's verdict on the scenario. If the test fails, the history, the servers' logs and
// their data stay in a directory below $OUTPUT.
func (s scenario) run(t *testing.T) validate.RobustnessResult {
	dir := filepath.Join(os.Getenv("OUTPUT"), t.Name())
	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the history and the servers' files are in %s", dir)
		} else if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	c := startCluster(t, dir, s.store, s.binary, s.size)
	reports := s.record(c, dir)

	// A log proves that an entry was committed only once a later entry is in it. A failed
	// comparison is such an entry, and does not change the revision.
	c.appendNoOp(c.servers[0], 1)
	for _, server := range c.servers {
		c.stop(server, syscall.SIGKILL)
	}
	persisted, err := c.persistedRequests()
	c.must(err)
	encoded, err := json.Marshal(persisted)
	c.must(err)
	c.must(os.WriteFile(filepath.Join(dir, "persisted.json"), encoded, 0o600))

	config := validate.Config{ExpectRevisionUnique: s.traffic.ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(zap.NewNop(), config, reports, persisted, 5*time.Minute)
	if result.Linearization.Status == validate.Failure {
		c.must(porcupine.VisualizePath(result.Linearization.Model, result.Linearization.Info, filepath.Join(dir, "history.html")))
	}
	requireEnoughHistory(t, reports)
	return result
}

// record runs the faults under traffic, and saves what the clients saw, also if a fault fails.
func (s scenario) record(c *cluster, dir string) (reports []report.ClientReport) {
	var endpoints []string
	for _, server := range c.servers {
		endpoints = append(endpoints, server.endpoint())
	}
	if s.prepare != nil {
		s.prepare(c, endpoints)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	ids, start := identity.NewIDProvider(), time.Now()
	clients, watchers := client.NewSet(ids, start), client.NewSet(ids, start)
	defer func() {
		cancel()
		reports = append(clients.Reports(), watchers.Reports()...)
		saved, err := report.NewTestReport(zap.NewNop(), filepath.Join(dir, "history"), nil, nil)
		c.must(err)
		saved.SetClientReports(reports)
		c.must(saved.SaveEtcdData())
	}()
	c.must(traffic.CheckEmptyDatabaseAtStart(ctx, zap.NewNop(), endpoints, clients))

	lastRevision, watched := make(chan int64, 1), make(chan error, 1)
	go func() {
		watched <- client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: zap.NewNop(), Endpoints: endpoints, MaxRevisionChan: lastRevision, ClientSet: watchers,
		})
	}()
	stopTraffic := s.startTraffic(ctx, c, endpoints, clients)
	recorded, err := clients.NewClient(endpoints)
	c.must(err)
	time.Sleep(settleTime)
	for _, inject := range s.faults {
		inject(c, recorded)
		c.waitUntilHealthy()
		time.Sleep(settleTime)
	}
	stopTraffic()

	// The validation needs a history that ends with a successful write.
	c.until("the last write", func(ctx context.Context) error {
		response, err := recorded.Put(ctx, lastKey, time.Now().String())
		if err == nil {
			lastRevision <- response.Header.Revision
		}
		return err
	})
	c.must(<-watched)
	return nil
}

func (s scenario) startTraffic(ctx context.Context, c *cluster, endpoints []string, clients *client.ClientSet) (stop func()) {
	var running sync.WaitGroup
	finish := make(chan struct{})
	limiter := rate.NewLimiter(requestsPerSecond, requestsPerSecond)
	keys, objects := traffic.NewKeyStore(10, "key"), traffic.NewKubernetesStorage()
	profile := traffic.KeyValue{MemberClientCount: 2 * s.size, ClusterClientCount: 2}
	c.must(traffic.SimulateKeyValueTraffic(ctx, &running, &profile, endpoints, clients, s.traffic, traffic.RunTrafficLoopParam{
		QPSLimiter:                         limiter,
		IDs:                                clients.IdentityProvider(),
		LeaseIDStorage:                     identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(3),
		KeyStore:                           keys,
		Storage:                            objects,
		Finish:                             finish,
	}))
	watches := traffic.Watch{MemberClientCount: s.size, RevisionOffsetRange: traffic.WatchDefault.RevisionOffsetRange}
	c.must(traffic.SimulateWatchTraffic(ctx, &running, &watches, endpoints, clients, s.traffic, traffic.RunWatchLoopParam{
		Config: watches, QPSLimiter: limiter, KeyStore: keys, Storage: objects, Finish: finish, Logger: zap.NewNop(),
	}))
	c.must(traffic.SimulateCompactionTraffic(ctx, &running, &traffic.Compaction{}, endpoints, clients, s.traffic, traffic.RunCompactLoopParam{
		Period: 3 * time.Second, Finish: finish,
	}))
	return func() {
		close(finish)
		running.Wait()
	}
}

func requireEnoughHistory(t *testing.T, reports []report.ClientReport) {
	succeeded, failed, events := 0, 0, 0
	for _, one := range reports {
		events += one.WatchEventCount()
		for _, operation := range one.KeyValue {
			if operation.Output.(model.MaybeEtcdResponse).Error == "" {
				succeeded++
			} else {
				failed++
			}
		}
	}
	t.Logf("%d requests succeeded, %d failed; watchers received %d events", succeeded, failed, events)
	if succeeded < minimumHistory || events < minimumHistory {
		t.Errorf("the history is too short to prove anything; expected at least %d of each", minimumHistory)
	}
}

// mustPass requires a positive verdict from every check. etcd reports a skipped check as no error.
func (s scenario) mustPass(t *testing.T) {
	result := s.run(t)
	for check, verdict := range map[string]validate.Result{
		"assumptions":        result.Assumptions,
		"linearizability":    result.Linearization.Result,
		"watches":            result.Watch,
		"reads of revisions": result.Serializable,
	} {
		if verdict.Status != validate.Success {
			t.Errorf("%s: %q", check, verdict)
		}
	}
}
