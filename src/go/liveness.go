package mainstem

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "mainstem/v1"
)

// A frozen node keeps its connections open, so sessions and long calls probe their node. These three durations together
// leave time to reach another node within 6 seconds of a freeze.
const (
	probeInterval        = 1500 * time.Millisecond
	probeTimeout         = time.Second
	newConnectionTimeout = 2 * time.Second
)

// lastProbe is the latest probe of a node, which all its calls share. The mutex is held while a probe is in flight.
type lastProbe struct {
	mutex    sync.Mutex
	endedAt  time.Time
	isSilent bool
}

// watchdog cancels a call if its node stops responding.
type watchdog struct {
	address  string
	cancel   context.CancelFunc
	hasFired atomic.Bool
}

// watch returns the context for a call. The node is probed until that context ends.
func (t *target) watch(ctx context.Context) (context.Context, *watchdog) {
	ctx, cancel := context.WithCancel(ctx)
	w := &watchdog{address: t.node.address, cancel: cancel}
	go func() {
		for since, isSilent := time.Now(), false; sleep(ctx, probeInterval-time.Since(since)) == nil; {
			if since, isSilent = t.probeAfter(since); isSilent {
				w.hasFired.Store(true)
				cancel()
			}
		}
	}()
	return ctx, w
}

// explain replaces the error of a call that the watchdog has cancelled.
func (w *watchdog) explain(err error) error {
	if status.Code(err) == codes.Canceled && w.hasFired.Load() {
		return status.Errorf(codes.Unavailable, "the server at %s is not responding", w.address)
	}
	return err
}

// probeAfter returns the end and the result of a probe that has ended after since.
func (t *target) probeAfter(since time.Time) (endedAt time.Time, isSilent bool) {
	last := &t.node.lastProbe
	last.mutex.Lock()
	defer last.mutex.Unlock()
	if !last.endedAt.After(since) {
		last.isSilent = t.isSilent()
		last.endedAt = time.Now()
	}
	return last.endedAt, last.isSilent
}

// isSilent probes the node, unless the client knows no other one. A rejection or a broken connection is not silence.
func (t *target) isSilent() bool {
	if count, _, _ := t.nodes.status(); count == 1 || !t.timesOut(t.node.conn, probeTimeout) {
		return false
	}
	// The shared connection may only be congested, or at the server's limit of concurrent calls.
	conn, err := t.nodes.connect(t.node.address)
	if err != nil {
		return false
	}
	defer conn.Close()
	return t.timesOut(conn, newConnectionTimeout)
}

func (t *target) timesOut(conn *grpc.ClientConn, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	// The probe is for the node itself, even if the call is forwarded to a linked cluster.
	local := target{nodes: t.nodes, node: t.node}
	_, err := pb.NewServerServiceClient(conn).GetServerInfo(local.withMetadata(ctx), &pb.GetServerInfoRequest{})
	return status.Code(err) == codes.DeadlineExceeded
}

type watchedStream struct {
	grpc.ClientStream
	watchdog *watchdog
}

func (s watchedStream) RecvMsg(message any) error {
	return s.watchdog.explain(s.ClientStream.RecvMsg(message))
}
