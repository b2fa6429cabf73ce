package mainstem

import (
	"context"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	pb "mainstem/v1"
)

const (
	connectTimeout    = 3 * time.Second
	discoveryInterval = time.Minute
	messageBytesMax   = 16 << 20
	nodesMax          = 256
	clustersMax       = 8
	routesMax         = 4096
)

type node struct {
	address      string
	conn         *grpc.ClientConn
	isConfigured bool
	lastProbe    lastProbe
	// The remaining fields are guarded by nodes.mutex.
	hasAccepted  bool
	discoveredAt time.Time
	failedAt     time.Time
}

// nodes selects the node for each call. Any node serves any request, so one is used until it fails.
type nodes struct {
	config Config
	bearer *bearer
	mutex  sync.Mutex
	// all keeps the connections of former nodes too, because sessions may still use them.
	all     map[string]*node
	usable  []*node
	current *node
	// leaders saves a hop between nodes. The keys are streams, or the first tokens of subjects.
	leaders   map[string]*node
	clusterID string
	// clusters has the ID and name of each cluster that has served the client. Only these and linked ones accept its calls.
	clusters []string
	isClosed bool
}

func newNodes(config Config, bearer *bearer) (*nodes, error) {
	n := &nodes{config: config, bearer: bearer, all: map[string]*node{}, leaders: map[string]*node{}}
	for _, address := range config.Servers {
		added, err := n.dial(address)
		if err != nil {
			n.close()
			return nil, err
		}
		added.isConfigured = true
		n.usable = append(n.usable, added)
	}
	n.current = n.usable[0]
	return n, nil
}

func (n *nodes) dial(address string) (*node, error) {
	if known := n.all[address]; known != nil {
		return known, nil
	}
	conn, err := n.connect(address)
	if err != nil {
		return nil, err
	}
	n.all[address] = &node{address: address, conn: conn}
	return n.all[address], nil
}

func (n *nodes) connect(address string) (*grpc.ClientConn, error) {
	security := grpc.WithInsecure()
	if n.config.TLS != nil {
		security = grpc.WithTransportCredentials(credentials.NewTLS(n.config.TLS))
	}
	reconnects := backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: 2 * time.Second}
	return grpc.Dial(address, security,
		grpc.WithUserAgent("mainstem-go"),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnects, MinConnectTimeout: connectTimeout}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		// Fixed windows turn off the pings with which gRPC estimates the bandwidth.
		grpc.WithInitialWindowSize(4<<20), grpc.WithInitialConnWindowSize(16<<20),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(messageBytesMax)))
}

func (n *nodes) close() {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.isClosed = true
	for _, known := range n.all {
		known.conn.Close()
	}
}

// status returns the number of usable nodes, whether a cluster has served the client, and whether the client is closed.
func (n *nodes) status() (count int, isServed, isClosed bool) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	return len(n.usable), n.clusterID != "", n.isClosed
}

func (n *nodes) choose(route string) *node {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if leader := n.leaders[route]; leader != nil {
		return leader
	}
	return n.current
}

// follow sends the later calls of a route to its leader, unless that node has failed recently.
func (n *nodes) follow(route, address string) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if len(n.leaders) >= routesMax {
		n.leaders = map[string]*node{}
	}
	if leader := n.all[address]; leader != nil && time.Since(leader.failedAt) > discoveryInterval {
		n.leaders[route] = leader
	}
}

// avoid makes the next attempt go to another node.
func (n *nodes) avoid(failed *node) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	failed.failedAt, failed.discoveredAt = time.Now(), time.Time{}
	for route, leader := range n.leaders {
		if leader == failed {
			delete(n.leaders, route)
		}
	}
	if n.current != failed {
		return
	}
	for _, other := range n.usable {
		if other.failedAt.Before(n.current.failedAt) {
			n.current = other
		}
	}
}

// discover learns the cluster and its nodes from a node, unless that has been done recently.
func (n *nodes) discover(ctx context.Context, from *node) *Error {
	n.mutex.Lock()
	isDue := time.Since(from.discoveredAt) > discoveryInterval
	isStranger := from.isConfigured && !from.hasAccepted && n.clusterID != ""
	n.mutex.Unlock()
	if !isDue {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout+time.Second)
	defer cancel()
	info, err := pb.NewServerServiceClient(&target{nodes: n, node: from}).GetServerInfo(ctx, &pb.GetServerInfoRequest{})
	if err != nil {
		failure := errorOf(err)
		failure.mayHaveHappened = false
		// The node can belong to another region, in which the key is not valid.
		failure.isRetryable = failure.isRetryable || isStranger
		return failure
	}
	n.learn(from, info)
	return nil
}

func (n *nodes) learn(from *node, info *pb.GetServerInfoResponse) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	from.hasAccepted, from.discoveredAt = true, time.Now()
	if from.isConfigured && info.ClusterId != n.clusterID {
		n.clusterID, n.leaders = info.ClusterId, map[string]*node{}
		if !strings.Contains(strings.Join(n.clusters, ","), info.ClusterId) && len(n.clusters) < clustersMax {
			n.clusters = append(n.clusters, info.ClusterId+","+info.Cluster)
		}
	}
	if n.isClosed || info.ClusterId != n.clusterID {
		return
	}
	// The nodes of this cluster come first, so that the client leaves its region only if all of them fail.
	var addresses []string
	for _, member := range info.Nodes {
		addresses = append(addresses, member.ClientAddress)
	}
	listed := map[string]bool{"": true}
	n.usable = nil
	for _, address := range append(addresses, n.config.Servers...) {
		if listed[address] || n.config.exposesKey(address) || (n.all[address] == nil && len(n.all) >= nodesMax) {
			continue
		}
		listed[address] = true
		if added, err := n.dial(address); err == nil {
			n.usable = append(n.usable, added)
		}
	}
}

// target is the connection for one attempt. It adds the metadata that every request needs.
type target struct {
	nodes *nodes
	node  *node
	// cluster is a linked cluster to which the node forwards the call.
	cluster string
}

func (t *target) withMetadata(ctx context.Context) context.Context {
	n := t.nodes
	secret := n.bearer.current(reloadInterval)
	n.mutex.Lock()
	defer n.mutex.Unlock()
	pairs := make([]string, 0, 6)
	if secret != "" {
		pairs = append(pairs, "authorization", "Bearer "+secret)
	}
	if len(n.clusters) > 0 {
		pairs = append(pairs, "mainstem-known-clusters", strings.Join(n.clusters, ","))
	}
	if t.cluster != "" {
		pairs = append(pairs, "mainstem-cluster", t.cluster)
	} else if !t.node.isConfigured {
		pairs = append(pairs, "mainstem-cluster-id", n.clusterID)
	}
	return metadata.AppendToOutgoingContext(ctx, pairs...)
}

func (t *target) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	explain := func(err error) error { return err }
	// A short call times out before a probe would.
	if deadline, ok := ctx.Deadline(); !ok || time.Until(deadline) > firstTimeout {
		var watchdog *watchdog
		ctx, watchdog = t.watch(ctx)
		defer watchdog.cancel()
		explain = watchdog.explain
	}
	var reached peer.Peer
	err := t.node.conn.Invoke(t.withMetadata(ctx), method, request, response, append(options, grpc.Peer(&reached))...)
	if err == nil {
		return nil
	}
	failure := errorOf(explain(err))
	failure.mayHaveHappened = failure.mayHaveHappened && reached.Addr != nil
	return failure
}

func (t *target) NewStream(
	ctx context.Context, stream *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	ctx, watchdog := t.watch(ctx)
	session, err := t.open(ctx, stream, method, options)
	if err != nil {
		watchdog.cancel()
		return nil, watchdog.explain(err)
	}
	go func() {
		<-session.Context().Done()
		watchdog.cancel()
	}()
	return watchedStream{session, watchdog}, nil
}

func (t *target) open(
	ctx context.Context, stream *grpc.StreamDesc, method string, options []grpc.CallOption,
) (grpc.ClientStream, error) {
	if t.nodes.bearer.path == "" {
		return t.node.conn.NewStream(t.withMetadata(ctx), stream, method, options...)
	}
	id, secret := newID(), t.nodes.bearer.current(reloadInterval)
	ctx = metadata.AppendToOutgoingContext(t.withMetadata(ctx), "mainstem-renewal-id", id)
	session, err := t.node.conn.NewStream(ctx, stream, method, options...)
	if err == nil {
		go t.renew(session.Context(), id, secret)
	}
	return session, err
}
