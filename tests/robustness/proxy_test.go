package robustness

// This file plants faults between the clients and one server, to show that the checks can fail.

import (
	"errors"
	"io"
	"net"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
)

// tamper may change a message in place. It returns false to drop the message.
type tamper func(method string, isRequest bool, message proto.Message) bool

// staleReads turns linearizable reads into reads of the server's local state.
func staleReads(method string, isRequest bool, message proto.Message) bool {
	if method == pb.KV_Range_FullMethodName && isRequest {
		field, _ := proto.Marshal(&pb.RangeRequest{Serializable: true})
		unknown := message.ProtoReflect()
		unknown.SetUnknown(append(unknown.GetUnknown(), field...))
	}
	return true
}

// droppedWatchResponses drops every tenth watch response that carries events.
func droppedWatchResponses() tamper {
	var count atomic.Int64
	return func(method string, isRequest bool, message proto.Message) bool {
		if method != pb.Watch_Watch_FullMethodName || isRequest {
			return true
		}
		var response pb.WatchResponse
		err := proto.Unmarshal(message.ProtoReflect().GetUnknown(), &response)
		if err != nil || len(response.Events) == 0 {
			return true
		}
		// The watchers end only when they have seen the last write.
		isLast := string(response.Events[len(response.Events)-1].Kv.Key) == lastKey
		return isLast || count.Add(1)%10 != 0
	}
}

// proxy forwards all gRPC calls to a server, and returns its own endpoint.
func (c *cluster) proxy(s *server, change tamper) string {
	forward := func(_ any, downstream grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(downstream)
		both := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
		upstream, err := s.client.ActiveConnection().NewStream(downstream.Context(), both, method)
		if err != nil {
			return err
		}
		relay := func(from interface{ RecvMsg(any) error }, to interface{ SendMsg(any) error }, isRequest bool) error {
			for {
				// An empty message keeps all of its bytes as unknown fields.
				message := &emptypb.Empty{}
				err := from.RecvMsg(message)
				if err == nil && change(method, isRequest, message) {
					err = to.SendMsg(message)
				}
				if errors.Is(err, io.EOF) {
					return nil
				} else if err != nil {
					return err
				}
			}
		}
		go func() {
			// The relay in the other direction reports any error of the call.
			_ = relay(downstream, upstream, true)
			_ = upstream.CloseSend()
		}()
		return relay(upstream, downstream, false)
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	c.must(err)
	proxy := grpc.NewServer(grpc.UnknownServiceHandler(forward))
	go proxy.Serve(listener)
	c.t.Cleanup(proxy.Stop)
	return "http://" + listener.Addr().String()
}
