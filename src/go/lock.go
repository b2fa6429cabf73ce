package mainstem

import (
	"context"
	"errors"
	"time"

	pb "mainstem/v1"
)

// lockWait is the longest wait of one request.
const lockWait = 30 * time.Second

// LockOptions has the settings of [Bucket.WithLock].
type LockOptions struct {
	// Lease is the time after which another client can take the lock of a crashed holder. Zero means 15 seconds.
	Lease time.Duration
	// NoWait fails with [ErrLockHeld] instead of waiting for the lock.
	NoWait bool
}

// WithLock waits for a lock, runs work while it renews the lease, and releases the lock.
//
// If the lease cannot be renewed, work's context ends before another client can get the lock, and WithLock returns
// [ErrLockLost]. A paused process can miss that, so the protected resource must reject a fencing token below the highest
// that it has seen.
func (b *Bucket) WithLock(
	ctx context.Context, key string, options LockOptions, work func(ctx context.Context, fencingToken uint64) error,
) error {
	held, err := b.acquire(ctx, key, options)
	if err != nil {
		return err
	}
	defer held.release()
	if age(held.renewedAt) >= held.safeTime() {
		return ErrLockLost
	}
	ctx, stopWork := context.WithCancel(ctx)
	defer stopWork()
	// The renewals outlive ctx, because work may still be finishing.
	renewing, stopRenewing := context.WithCancel(context.Background())
	defer stopRenewing()
	lost := make(chan bool, 1)
	go func() {
		lost <- held.keep(renewing)
		stopWork()
	}()
	err = work(ctx, held.fencingToken)
	stopRenewing()
	if <-lost {
		return ErrLockLost
	}
	return err
}

type lock struct {
	bucket       *Bucket
	key, id      string
	fencingToken uint64
	lease        time.Duration
	// renewedAt is no later than the start of the current lease.
	renewedAt time.Time
}

func (l *lock) safeTime() time.Duration { return l.lease * 2 / 3 }

func (b *Bucket) acquire(ctx context.Context, key string, options LockOptions) (held *lock, err error) {
	request := &pb.AcquireLockRequest{
		Namespace: b.namespace, Bucket: b.name, Key: key, LeaseUs: micros(options.Lease), RequestId: newID(),
	}
	poll, started := call{isWrite: true}, time.Now()
	if !options.NoWait {
		poll.wait = lockWait
	}
	try := func(ctx context.Context, at attempt) error {
		sent := time.Now()
		request.WaitUs, request.WaitedUs = micros(poll.wait), micros(sent.Sub(started))
		response, err := pb.NewKeyValueServiceClient(at).AcquireLock(ctx, request)
		if err == nil {
			lease, waited := time.Duration(response.LeaseUs), time.Duration(response.WaitedUs)
			held = &lock{b, key, response.LockId, response.FencingToken, lease * time.Microsecond, sent.Add(waited * time.Microsecond)}
		}
		return err
	}
	for {
		if err = b.client.retry(ctx, poll, try); options.NoWait || !errors.Is(err, ErrLockHeld) || ctx.Err() != nil {
			return held, err
		}
	}
}

// keep renews the lease until ctx ends or the lock is lost. It reports whether the lock was lost.
func (l *lock) keep(ctx context.Context) bool {
	request := &pb.RenewLockRequest{Namespace: l.bucket.namespace, Bucket: l.bucket.name, Key: l.key, LockId: l.id}
	renew := func(ctx context.Context, at attempt) error {
		sent := time.Now()
		_, err := pb.NewKeyValueServiceClient(at).RenewLock(ctx, request)
		if err == nil {
			l.renewedAt = sent
		}
		return err
	}
	for sleep(ctx, l.lease/5-age(l.renewedAt)) == nil {
		inTime, cancel := context.WithTimeout(ctx, l.safeTime()-age(l.renewedAt))
		err := l.bucket.client.retry(inTime, call{timeout: l.lease / 5}, renew)
		cancel()
		if age(l.renewedAt) >= l.safeTime() || (err != nil && ctx.Err() == nil && !errors.Is(err, ErrUnavailable)) {
			return true
		}
	}
	return age(l.renewedAt) >= l.safeTime()
}

// release only logs a failure, because the lock is then free when its lease ends.
func (l *lock) release() {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	request := &pb.ReleaseLockRequest{Namespace: l.bucket.namespace, Bucket: l.bucket.name, Key: l.key, LockId: l.id}
	err := l.bucket.client.retry(ctx, call{}, func(ctx context.Context, at attempt) error {
		_, err := pb.NewKeyValueServiceClient(at).ReleaseLock(ctx, request)
		return err
	})
	if err != nil {
		l.bucket.client.config.Logf("cannot release the lock %q: %v", l.key, err)
	}
}
