package holdfast

import (
	"context"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
)

// A Client accesses one keyspace of a cluster. It is safe for concurrent use; share one per program.
type Client struct {
	*shared
	keyspace string
	// preferred is the index of the endpoint that gets the requests that are not routed to a leader.
	preferred atomic.Int32
	session   atomic.Pointer[session]
}

// shared is what the clients of all keyspaces have in common.
type shared struct {
	endpoints []*endpoint
	router    *router
	config    *config
	// life is canceled by Close.
	life    context.Context
	end     context.CancelFunc
	closing sync.Once
	// contenders are the acquisitions in progress.
	contenders sync.WaitGroup
	mutex      sync.Mutex
	children   map[string]*Client
	contention contentionTable
}

// Connect returns a client for the cluster at the comma-separated "host:port" endpoints. List
// several nodes, so that the client can fail over. It finds the other nodes by itself. One address of a
// load balancer works too. The client stays with the first cluster that responds; see [ErrWrongCluster].
//
// Connect does not wait for a connection. If no node can be reached, requests fail with
// [ErrUnavailable] and say why.
func Connect(endpoints string, options ...Option) (*Client, error) {
	config, err := configure(options)
	if err != nil {
		return nil, err
	}
	s := &shared{config: config, children: map[string]*Client{}}
	s.life, s.end = context.WithCancel(context.Background())
	s.router = &router{life: s.life, config: config, links: map[string]*link{}}
	for address := range strings.SplitSeq(endpoints, ",") {
		endpoint, err := dial(strings.TrimSpace(address), config)
		if err != nil {
			s.close()
			return nil, err
		}
		endpoint.index = int32(len(s.endpoints))
		s.endpoints = append(s.endpoints, endpoint)
		s.router.links[endpoint.address] = &link{address: endpoint.address, endpoint: endpoint, isListed: true}
	}
	return s.client(config.keyspace), nil
}

// Keyspace returns a client for another keyspace. It shares the connections of c, so closing either
// client closes both.
func (c *Client) Keyspace(name string) *Client { return c.client(name) }

func (s *shared) client(keyspace string) *Client {
	if keyspace == "default" {
		keyspace = ""
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	c := s.children[keyspace]
	if c == nil {
		c = &Client{shared: s, keyspace: keyspace}
		// A random start spreads many clients over the nodes.
		c.preferred.Store(rand.Int32N(int32(len(s.endpoints))))
		c.session.Store(newSession())
		s.children[keyspace] = c
	}
	return c
}

// Close ends all requests, watches and renewals, and closes the sessions and connections. Clients that
// wait for a lock, leadership or permit leave their queues. What is held expires after its TTL.
func (c *Client) Close() error {
	c.close()
	return nil
}

func (s *shared) close() {
	s.closing.Do(func() {
		s.mutex.Lock()
		s.end()
		s.mutex.Unlock()
		s.contenders.Wait()
		var sessions sync.WaitGroup
		s.mutex.Lock()
		for _, c := range s.children {
			sessions.Go(c.closeSession)
		}
		s.mutex.Unlock()
		sessions.Wait()
		s.router.close()
		for _, endpoint := range s.endpoints {
			endpoint.close()
		}
	})
}
