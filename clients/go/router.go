package holdfast

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "holdfast.example/holdfast/holdfastpb"
)

const (
	// maxMisses is the number of responses that the map does not explain, after which it is fetched. A
	// client that makes fewer requests never needs one.
	maxMisses = 16
	// The rest between two fetches, or two probes of one address, doubles while they achieve nothing.
	firstRest = 2 * time.Second
	maxRest   = time.Minute
)

// A router finds the connection to the leader that will serve a request. Any node forwards requests, so
// this only saves a hop, and no request waits for it: maps are fetched and addresses are probed in the
// background. Until a probe has shown that a connection leads to the right cluster, it gets neither
// requests nor the token.
type router struct {
	life   context.Context
	config *config
	tasks  sync.WaitGroup
	// mutex guards the other fields and the links.
	mutex   sync.Mutex
	routes  routes
	misses  int
	fetches pace
	links   map[string]*link
	// aliases are the endpoints that no node advertises, such as port forwards.
	aliases []*link
}

// A link is an address that may lead to a leader.
type link struct {
	address string
	// isListed says that Connect was given the address. Otherwise endpoint is the link's own, or nil.
	isListed bool
	endpoint *endpoint
	// node is the node that a probe has confirmed since the last failure, or 0.
	node   uint64
	probes pace
}

// A pace spaces the runs of a background task.
type pace struct {
	// due is a time on the clock of sinceStart.
	due, rest time.Duration
}

func (p *pace) finish(hasHelped bool) {
	if p.rest = min(max(2*p.rest, firstRest), maxRest); hasHelped {
		p.rest = firstRest
	}
	p.due = sinceStart() + p.rest
}

// begin reports whether a task is due, which must then call finish.
func (r *router) begin(p *pace) bool {
	if sinceStart() < p.due || r.life.Err() != nil {
		return false
	}
	p.due = never
	return true
}

// route returns the connection to the leader for a request, or nil.
func (r *router) route(keyspace string, request any) *endpoint {
	position, ok := positionOf(request)
	if !ok {
		return nil
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	leader := r.routes.find(keyspace, position).GetLeaderNodeId()
	if leader == 0 {
		return nil
	}
	if l := r.links[r.routes.addresses[leader]]; l != nil && r.nodeAt(l, leader) != 0 {
		return l.endpoint
	}
	for _, l := range r.aliases {
		if r.nodeAt(l, 0) == leader {
			return l.endpoint
		}
	}
	return nil
}

// nodeAt returns the confirmed node of a link, or else 0, and has it probed. advertiser is 0 for an alias.
func (r *router) nodeAt(l *link, advertiser uint64) uint64 {
	if l.node != 0 && !l.endpoint.isReady() {
		l.node = 0
	}
	if l.node == 0 && r.begin(&l.probes) {
		if !l.isListed && (l.endpoint == nil || !l.endpoint.isReady()) {
			l.disconnect()
			// A malformed address is never due again.
			l.endpoint, _ = dialOnce(l.address, r.config)
		}
		if e := l.endpoint; e != nil {
			r.tasks.Go(func() { r.probe(l, e, advertiser) })
		}
	}
	return l.node
}

// probe finds out to which cluster a link leads and, for an alias, to which node.
func (r *router) probe(l *link, e *endpoint, advertiser uint64) {
	ctx := r.life
	if advertiser != 0 {
		// The refusal is cheaper than a map, and needs no token.
		ctx = context.WithValue(ctx, inquiring{}, true)
	}
	if !l.isListed {
		ctx = anonymously(ctx)
	}
	m, cluster := askForMap(ctx, e)
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if l.endpoint == e && cluster != "" && cluster == hex.EncodeToString(r.routes.cluster) {
		l.node = cmp.Or(advertiser, m.GetNodeId())
	} else {
		l.disconnect()
		// The node may have another address by now.
		r.misses = maxMisses
	}
	l.probes.finish(l.node != 0)
}

// distrust keeps requests away from a connection that has failed, until it passes another probe.
func (r *router) distrust(e *endpoint) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if l := r.links[e.address]; l != nil && l.endpoint == e && l.node != 0 {
		l.node, r.misses = 0, maxMisses
		l.probes.finish(false)
	}
}

// learn takes note of a response, and fetches the map from its sender if the copy seems out of date.
func (r *router) learn(keyspace string, header *pb.Header, from *endpoint) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if id := header.GetClusterId(); r.routes.cluster == nil && isClusterID(id) {
		r.install(routes{cluster: id})
	}
	if !r.routes.learn(keyspace, header) {
		r.misses++
	}
	if r.misses >= maxMisses && r.begin(&r.fetches) {
		r.tasks.Go(func() { r.fetch(from) })
	}
}

func (r *router) fetch(from *endpoint) {
	var fetched routes
	if m, _ := askForMap(r.life, from); m != nil {
		fetched = newRoutes(m)
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	isNewer := bytes.Equal(fetched.cluster, r.routes.cluster) && fetched.revision > r.routes.revision
	if isNewer {
		r.install(fetched)
	}
	r.misses = 0
	r.fetches.finish(isNewer)
}

// install replaces the routes, and keeps a link for each of their addresses and each endpoint.
func (r *router) install(routes routes) {
	r.routes, r.aliases = routes, nil
	advertised := map[string]bool{}
	for _, address := range routes.addresses {
		advertised[address] = true
		if address != "" && r.links[address] == nil && !r.config.endpointsOnly {
			r.links[address] = &link{address: address}
		}
	}
	for address, l := range r.links {
		switch {
		case advertised[address]:
		case l.isListed:
			r.aliases = append(r.aliases, l)
		default:
			l.disconnect()
			delete(r.links, address)
		}
	}
}

// close must follow the end of life.
func (r *router) close() {
	r.mutex.Lock()
	r.install(routes{})
	r.mutex.Unlock()
	r.tasks.Wait()
}

func (l *link) disconnect() {
	l.node = 0
	if !l.isListed && l.endpoint != nil {
		// Closing can wait for the network, which the holder of the mutex must not.
		go l.endpoint.close()
		l.endpoint = nil
	}
}

// askForMap returns the map of a node or nil, and the ID of its cluster in hexadecimal if that was shown.
func askForMap(ctx context.Context, e *endpoint) (*pb.MapResponse, string) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	var m pb.MapResponse
	var trailer metadata.MD
	if e.invoke(ctx, methodMap, &pb.MapRequest{}, &m, grpc.Trailer(&trailer)) != nil {
		return nil, head(trailer.Get(clusterKey))
	}
	return &m, hex.EncodeToString(m.ClusterId)
}
