package robustness

// This file has what differs between k3s-server and etcd: the command line, and the log's format.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"
)

type etcd struct{}

func (etcd) arguments(c *cluster, s, _ *server) []string {
	var members []string
	for _, member := range c.servers {
		members = append(members, member.name()+"=http://"+member.port(peerPort))
	}
	return []string{
		"--name=" + s.name(),
		"--data-dir=" + s.dataDir(),
		fmt.Sprintf("--listen-client-urls=http://127.0.0.1:%d", clientPort),
		"--advertise-client-urls=" + s.endpoint(),
		"--listen-peer-urls=http://" + s.port(peerPort),
		"--initial-advertise-peer-urls=http://" + s.port(peerPort),
		"--initial-cluster=" + strings.Join(members, ","),
	}
}

// committedEntries converts etcd's log to the form of our dump, so that the control also covers the
// conversion to the model.
func (etcd) committedEntries(s *server) (dumped []dumpedEntry, _ error) {
	state, entries, err := report.ReadWAL(zap.NewNop(), s.dataDir())
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		request := &pb.InternalRaftRequest{}
		// etcd 3.5 publishes its members with v2 requests, which the current API cannot decode.
		isRequest := entry.GetType() == raftpb.EntryNormal && proto.Unmarshal(entry.Data, request) == nil
		if !isRequest || entry.GetIndex() > state.GetCommit() {
			continue
		}
		for kind, part := range map[string]proto.Message{
			"put": request.Put, "delete_range": request.DeleteRange, "txn": request.Txn,
			"compaction": request.Compaction, "lease_grant": request.LeaseGrant, "lease_revoke": request.LeaseRevoke,
		} {
			if !part.ProtoReflect().IsValid() {
				continue
			}
			encoded, err := proto.Marshal(part)
			if err != nil {
				return nil, err
			}
			dumped = append(dumped, dumpedEntry{Index: int(entry.GetIndex()), Kind: kind, Request: encoded})
		}
	}
	return dumped, nil
}

type k3sServer struct{}

func (k3sServer) arguments(c *cluster, s, seed *server) []string {
	role := "server: https://" + seed.address() + ":6443"
	if s == seed {
		role = "cluster-init: true"
	}
	config := filepath.Join(s.dir, "config.yaml")
	c.must(os.WriteFile(config, fmt.Appendf(nil, `%s
token: a-long-random-text
node-name: %s
node-ip: %s
db-dir: %s
insecure-http: true
client-listen: 127.0.0.1:%d
metrics-listen: %s
`, role, s.name(), s.address(), s.dataDir(), clientPort, s.port(metricsPort)), 0o600))
	return []string{"server", "--config", config}
}

// dumpedEntry is one line of `k3s-server wal dump -o json`.
type dumpedEntry struct {
	Index   int
	Kind    string
	Request []byte
}

func (k3sServer) committedEntries(s *server) (dumped []dumpedEntry, _ error) {
	dump, err := exec.Command(s.binary, "wal", "dump", "-o", "json", s.dataDir()).Output()
	if err != nil {
		return nil, err
	}
	for lines := json.NewDecoder(bytes.NewReader(dump)); lines.More(); {
		var entry dumpedEntry
		if err := lines.Decode(&entry); err != nil {
			return nil, err
		}
		dumped = append(dumped, entry)
	}
	return dumped, nil
}

// persistedRequests merges the logs of all stopped servers: a log lacks its beginning after a purge
// or a snapshot, and lacks its end if the server was stopped before it learned of the last commit.
func (c *cluster) persistedRequests() ([]model.EtcdRequest, error) {
	entries, last := map[int]dumpedEntry{}, 0
	for _, s := range c.servers {
		dumped, err := c.store.committedEntries(s)
		if err != nil {
			return nil, fmt.Errorf("reading the log of %s: %w", s.name(), err)
		}
		for _, entry := range dumped {
			if known, ok := entries[entry.Index]; ok && !bytes.Equal(known.Request, entry.Request) {
				return nil, fmt.Errorf("%s has committed another entry at index %d", s.name(), entry.Index)
			}
			entries[entry.Index], last = entry, max(last, entry.Index)
		}
	}
	var requests []model.EtcdRequest
	for index := range last + 1 {
		if entry, ok := entries[index]; ok {
			request, err := entry.modelRequest()
			if err != nil {
				return nil, fmt.Errorf("entry %d: %w", index, err)
			}
			if request != nil {
				requests = append(requests, *request)
			}
		}
	}
	return requests, nil
}

// modelRequest returns nil for an entry that does not affect keys or leases.
func (e dumpedEntry) modelRequest() (*model.EtcdRequest, error) {
	switch e.Kind {
	case "put":
		put := &pb.PutRequest{}
		err := proto.Unmarshal(e.Request, put)
		return modelTxn(&pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}}), err
	case "delete_range":
		deletion := &pb.DeleteRangeRequest{}
		err := proto.Unmarshal(e.Request, deletion)
		operation := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}}
		return modelTxn(&pb.TxnRequest{Success: []*pb.RequestOp{operation}}), err
	case "txn":
		txn := &pb.TxnRequest{}
		err := proto.Unmarshal(e.Request, txn)
		return modelTxn(txn), err
	case "compaction":
		compaction := &pb.CompactionRequest{}
		err := proto.Unmarshal(e.Request, compaction)
		return &model.EtcdRequest{Type: model.Compact, Compact: &model.CompactRequest{Revision: compaction.Revision}}, err
	case "lease_grant":
		grant := &pb.LeaseGrantRequest{}
		err := proto.Unmarshal(e.Request, grant)
		return &model.EtcdRequest{Type: model.LeaseGrant, LeaseGrant: &model.LeaseGrantRequest{LeaseID: grant.ID}}, err
	case "lease_revoke":
		revoke := &pb.LeaseRevokeRequest{}
		err := proto.Unmarshal(e.Request, revoke)
		return &model.EtcdRequest{Type: model.LeaseRevoke, LeaseRevoke: &model.LeaseRevokeRequest{LeaseID: revoke.ID}}, err
	case "cluster", "lease_checkpoint", "alarm":
		return nil, nil
	}
	return nil, fmt.Errorf("unknown kind %q", e.Kind)
}

func modelTxn(txn *pb.TxnRequest) *model.EtcdRequest {
	request := &model.TxnRequest{
		OperationsOnSuccess: modelOperations(txn.Success),
		OperationsOnFailure: modelOperations(txn.Failure),
	}
	for _, compare := range txn.Compare {
		request.Conditions = append(request.Conditions, model.EtcdCondition{
			Key:              string(compare.Key),
			ExpectedRevision: compare.GetModRevision(),
			ExpectedVersion:  compare.GetVersion(),
		})
	}
	return &model.EtcdRequest{Type: model.Txn, Txn: request}
}

func modelOperations(operations []*pb.RequestOp) (converted []model.EtcdOperation) {
	for _, operation := range operations {
		var one model.EtcdOperation
		if put := operation.GetRequestPut(); put != nil {
			one.Type = model.PutOperation
			one.Put.Key, one.Put.LeaseID = string(put.Key), put.Lease
			one.Put.Value = model.ToValueOrHash(string(put.Value))
		} else if deletion := operation.GetRequestDeleteRange(); deletion != nil {
			one.Type, one.Delete.Key = model.DeleteOperation, string(deletion.Key)
		} else {
			read := operation.GetRequestRange()
			one.Type = model.RangeOperation
			one.Range.Start, one.Range.End = string(read.Key), string(read.RangeEnd)
			one.Range.Limit, one.Range.KeysOnly = read.Limit, read.KeysOnly
		}
		converted = append(converted, one)
	}
	return converted
}
