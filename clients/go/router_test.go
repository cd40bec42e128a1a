package holdfast

import (
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "holdfast.example/holdfast/holdfastpb"
)

// A mapped node has a map with one range, which node 2 leads. Every value is the node's ID.
type mapped struct {
	id                                    byte
	cluster, address, advertised, refused string
	requests, tokens                      atomic.Int32
	server                                *grpc.Server
}

func (m *mapped) start(t *testing.T) *mapped {
	if m.address == "" {
		m.address = "127.0.0.1:0"
	}
	listener := must(net.Listen("tcp", m.address))
	m.address, m.server = listener.Addr().String(), grpc.NewServer(grpc.UnknownServiceHandler(m.serve))
	go func() { _ = m.server.Serve(listener) }()
	t.Cleanup(m.server.Stop)
	return m
}

func (m *mapped) serve(_ any, s grpc.ServerStream) error {
	m.tokens.Add(int32(len(metadata.ValueFromIncomingContext(s.Context(), "authorization"))))
	m.requests.Add(1)
	cluster := fmt.Appendf(nil, "%16s", m.cluster)
	switch method, _ := grpc.MethodFromServerStream(s); method {
	case m.refused:
		return refuse(pb.ErrorCode_ERROR_CODE_UNAUTHENTICATED)
	case methodMap:
		return s.SendMsg(&pb.MapResponse{
			ClusterId: cluster, Revision: 1, NodeId: uint64(m.id),
			Nodes:     []*pb.Node{{Id: 2, ClientAddress: m.advertised}},
			Keyspaces: []*pb.Keyspace{{Id: 1, Name: "default"}},
			// The responses have to correct the leader.
			Ranges: []*pb.Range{{Id: 1, KeyspaceId: 1, LeaderNodeId: 3}},
		})
	}
	header := &pb.Header{ClusterId: cluster, RangeId: 1, LeaderNodeId: 2}
	return s.SendMsg(&pb.GetResponse{Header: header, Found: true, Entry: &pb.Entry{Value: []byte{m.id}}})
}

func server(t *testing.T, c *Client, options ...ReadOption) byte {
	return must(c.Get(t.Context(), "k", options...)).Value[0]
}

func eventually(t *testing.T, holds func() bool) {
	t.Helper()
	for limit := time.Now().Add(30 * time.Second); !holds(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(limit) {
			t.Fatal("the condition never held")
		}
	}
}

func TestClientsStartAtDifferentEndpoints(t *testing.T) {
	endpoints := (&mapped{id: 1}).start(t).address + "," + (&mapped{id: 2}).start(t).address
	starts := map[int32]bool{}
	for range 30 {
		starts[connect(t, endpoints).preferred.Load()] = true
	}
	equal(t, len(starts), 2)
}

func TestClusterThatTakesOverAnAddressGetsNoRequestOrToken(t *testing.T) {
	leader := (&mapped{id: 2}).start(t)
	first := (&mapped{id: 1, advertised: leader.address}).start(t)
	c := connect(t, first.address, WithToken("secret"), AllowTokenWithoutTLS())
	eventually(t, func() bool { return server(t, c) == 2 })
	equal(t, server(t, c, WithMaxStaleness(time.Minute)), 1)
	leader.server.Stop()
	foreign := (&mapped{id: 2, cluster: "other", address: leader.address}).start(t)
	eventually(t, func() bool { return server(t, c) == 1 && foreign.requests.Load() > 0 })
	for range 100 {
		equal(t, server(t, c), 1)
	}
	equal(t, foreign.tokens.Load(), 0)
}

func TestEndpointServesWhatTheLeaderRefuses(t *testing.T) {
	leader := (&mapped{id: 2, refused: methodGet}).start(t)
	c := connect(t, (&mapped{id: 1, advertised: leader.address}).start(t).address)
	eventually(t, func() bool { return server(t, c) == 1 && leader.requests.Load() > 1 })
}

func TestLeaderIsFoundBehindAPortForward(t *testing.T) {
	first := (&mapped{id: 1, advertised: "not an address"}).start(t)
	c := connect(t, first.address+","+(&mapped{id: 2}).start(t).address)
	c.preferred.Store(0)
	eventually(t, c.endpoints[0].isReady)
	eventually(t, func() bool { return server(t, c) == 2 })
}

func TestClientStaysAtItsEndpointWithoutARoute(t *testing.T) {
	leader, mute := (&mapped{id: 2}).start(t), must(net.Listen("tcp", "127.0.0.1:0"))
	defer mute.Close()
	for first, options := range map[*mapped][]Option{
		{id: 1, advertised: mute.Addr().String()}:               nil,
		{id: 1, advertised: leader.address, refused: methodMap}: nil,
		{id: 1, advertised: leader.address}:                     {WithEndpointsOnly()},
	} {
		c := connect(t, first.start(t).address, options...)
		for range 200 {
			equal(t, server(t, c), 1)
		}
	}
	equal(t, leader.requests.Load(), 0)
}

// testRouting compares the client's hashing with that of real nodes, of which it is given only one.
func testRouting(t *testing.T, nodes *cluster, _ *Client) {
	nodes.run(t, "keyspace", "create", "routed", "--ranges", "8")
	defer nodes.run(t, "keyspace", "drop", "routed", "--yes")
	addresses := strings.Split(nodes.endpoints, ",")
	c := connect(t, addresses[0], WithKeyspace("routed"), WithTimeout(30*time.Second))
	eventually(t, func() bool {
		areDirect := true
		for n := range 8 {
			for _, tail := range []string{"", "{t}", "{}{t}", "{", "}{{t}}", strings.Repeat("x", 50*n)} {
				var reply pb.GetResponse
				k := c.newCall(t.Context(), 0)
				_, e := k.repeat(methodGet, &pb.GetRequest{Keyspace: "routed", Key: fmt.Append(nil, n, tail)}, &reply)
				equal(t, e, nil)
				areDirect = areDirect && k.endpoint.address == addresses[max(reply.Header.LeaderNodeId, 1)-1]
			}
		}
		return areDirect
	})
}
