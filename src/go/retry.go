package mainstem

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	mathrand "math/rand"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	// A silent node is left after this time. It doubles after each timeout, so that a slow call can still finish.
	firstTimeout = 4 * time.Second
	firstPause   = 50 * time.Millisecond
	longestPause = 2 * time.Second
)

// call describes a request that is safe to repeat.
type call struct {
	// route selects the leader that an earlier response has named.
	route string
	// isWrite is set if an attempt without a response may have changed something.
	isWrite bool
	// isSession is set for a streaming call, which has no timeout.
	isSession bool
	// timeout replaces firstTimeout.
	timeout time.Duration
	// window is the time for which the server recognises a repeated write. Zero means that the server checks it.
	window time.Duration
	// wait is the duration of a long poll, which does not count as time for retries.
	wait time.Duration
}

// attempt is one try of a call.
type attempt struct {
	*target
	// unknownSince is the start of the first attempt that may have taken effect, or zero.
	unknownSince time.Time
}

// final carries an error of the application through the retries.
type final struct{ error }

// retry runs try on one node after another, until it succeeds or a retry cannot help.
func (c *Client) retry(ctx context.Context, call call, try func(context.Context, attempt) error) error {
	if call.timeout == 0 {
		call.timeout = firstTimeout
	}
	giveUp := time.Now().Add(c.config.RetryFor + call.wait)
	var unknownSince time.Time
	var best *Error
	for failures, pause := 1, firstPause; ; failures++ {
		node, started := c.nodes.choose(call.route), time.Now()
		secret := c.nodes.bearer.current(reloadInterval)
		err := c.attempt(ctx, call, attempt{&target{nodes: c.nodes, node: node}, unknownSince}, try)
		if err == nil {
			return nil
		}
		if own, ok := err.(final); ok {
			return own.error
		}
		failure := errorOf(err)
		if failure.Reason == "BAD_CREDENTIAL" && c.nodes.bearer.current(0) != secret {
			failure.isRetryable = true
		}
		if call.isWrite && failure.mayHaveHappened && unknownSince.IsZero() {
			unknownSince = started
		}
		// A server's error says more than a later broken connection.
		if best == nil || best.Reason == "" || failure.Reason != "" || !failure.isRetryable {
			best = failure
		}
		best.mayHaveHappened, best.cause = !unknownSince.IsZero(), ctx.Err()
		count, isServed, isClosed := c.nodes.status()
		if isClosed {
			return &Error{status: status.New(codes.Canceled, "the client is closed"), mayHaveHappened: best.mayHaveHappened}
		}
		if !failure.isRetryable || ctx.Err() != nil {
			return best
		}
		c.nodes.avoid(node)
		if failure.status.Code() == codes.DeadlineExceeded && call.timeout < time.Minute {
			call.timeout *= 2
		}
		if call.isSession && time.Since(started) > 2*firstTimeout {
			failures, pause = 1, firstPause
		}
		// Each node is tried before the first pause.
		var delay time.Duration
		if failures >= count {
			delay = pause/2 + time.Duration(mathrand.Int63n(int64(pause/2)))
			if pause *= 2; pause > longestPause {
				pause = longestPause
			}
		}
		if seconds, err := strconv.Atoi(failure.Metadata["retry_after_s"]); err == nil {
			delay = time.Duration(seconds) * time.Second
		}
		isOver := time.Now().Add(delay).After(giveUp) && !(call.isSession && isServed)
		if isOver || (call.window > 0 && best.mayHaveHappened && age(unknownSince)+delay > call.window) {
			return best
		}
		if call.isSession || failures == count {
			c.config.Logf("retrying after an error at %s: %v", node.address, failure)
		}
		if best.cause = sleep(ctx, delay); best.cause != nil {
			return best
		}
	}
}

// attempt tries one node. If its cluster has only a mirror of the stream, the node is asked to forward the call.
func (c *Client) attempt(ctx context.Context, call call, at attempt, try func(context.Context, attempt) error) error {
	if !call.isSession {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, call.timeout+call.wait)
		defer cancel()
	}
	if failure := c.nodes.discover(ctx, at.node); failure != nil {
		return failure
	}
	for {
		err := try(ctx, at)
		if _, isOwn := err.(final); err == nil || isOwn {
			return err
		}
		failure := errorOf(err)
		if failure.Reason != "STREAM_IS_MIRROR" || failure.Metadata["cluster"] == "" {
			return failure
		}
		if at.cluster != "" || failure.mayHaveHappened {
			// The stream is moving. The next attempt asks the client's own cluster again.
			failure.isRetryable = true
			return failure
		}
		at.cluster = failure.Metadata["cluster"]
	}
}

// age returns the time since start. The monotonic clock stops while a machine is suspended, and the other can be set back.
func age(start time.Time) time.Duration {
	monotonic, wall := time.Since(start), time.Since(start.Round(0))
	if wall > monotonic {
		return wall
	}
	return monotonic
}

func sleep(ctx context.Context, duration time.Duration) error {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	return ctx.Err()
}

// newID returns an ID with which the server recognises a repeated request.
func newID() string {
	var id [15]byte
	if _, err := rand.Read(id[:]); err != nil {
		panic(err)
	}
	return base64.RawURLEncoding.EncodeToString(id[:])
}

func micros(duration time.Duration) uint64 {
	if duration < 0 {
		return 0
	}
	return uint64(duration.Microseconds())
}
