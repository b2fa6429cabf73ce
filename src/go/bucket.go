package mainstem

import (
	"context"
	"time"

	pb "mainstem/v1"
)

// The server recognises a repeated write for a minute, of which a part is left for the last attempt to arrive.
var keyWrite = call{isWrite: true, window: 45 * time.Second}

// Bucket is a key-value bucket. All clients and protocols share its keys and locks.
type Bucket struct {
	client          *Client
	namespace, name string
}

// Entry is one revision of a key.
type Entry struct {
	Key      string
	Value    []byte
	Revision uint64
	Time     time.Time
	// Deleted is set in a watch if the key was deleted or has expired.
	Deleted bool
}

func entryOf(e *pb.KeyEntry) Entry {
	return Entry{e.GetKey(), e.GetValue(), e.GetRevision(), time.UnixMicro(int64(e.GetTimeUs())), e.GetDeleted()}
}

// Bucket returns a handle for an existing bucket, without a request.
func (c *Client) Bucket(name string) *Bucket {
	return &Bucket{c, c.config.Namespace, name}
}

// Get returns the current value of a key. If there is none, the error is [ErrNotFound] with the reason KEY_NOT_FOUND.
func (b *Bucket) Get(ctx context.Context, key string) (entry Entry, err error) {
	request := &pb.GetKeyRequest{Namespace: b.namespace, Bucket: b.name, Key: key}
	err = b.client.retry(ctx, call{}, func(ctx context.Context, at attempt) error {
		response, err := pb.NewKeyValueServiceClient(at).Get(ctx, request)
		if err == nil {
			entry = entryOf(response.Entry)
		}
		return err
	})
	return entry, err
}

// Put sets a key, and returns its new revision.
func (b *Bucket) Put(ctx context.Context, key string, value []byte) (uint64, error) {
	return b.put(ctx, &pb.PutKeyRequest{Key: key, Value: value})
}

// PutIf sets a key only if it has this revision, or 0 if it must have no value. Otherwise it fails with [ErrConflict].
func (b *Bucket) PutIf(ctx context.Context, key string, value []byte, revision uint64) (uint64, error) {
	return b.put(ctx, &pb.PutKeyRequest{Key: key, Value: value, IfRevision: &revision})
}

func (b *Bucket) put(ctx context.Context, request *pb.PutKeyRequest) (revision uint64, err error) {
	request.Namespace, request.Bucket, request.RequestId = b.namespace, b.name, newID()
	err = b.client.retry(ctx, keyWrite, func(ctx context.Context, at attempt) error {
		response, err := pb.NewKeyValueServiceClient(at).Put(ctx, request)
		revision = response.GetRevision()
		return err
	})
	return revision, err
}

// Delete removes a key. It also succeeds if the key has no value.
func (b *Bucket) Delete(ctx context.Context, key string) error {
	request := &pb.DeleteKeyRequest{Namespace: b.namespace, Bucket: b.name, Key: key, RequestId: newID()}
	return b.client.retry(ctx, keyWrite, func(ctx context.Context, at attempt) error {
		_, err := pb.NewKeyValueServiceClient(at).Delete(ctx, request)
		return err
	})
}

// Keys returns the sorted keys that have a value and match a filter such as "shop.*". An empty filter matches all.
func (b *Bucket) Keys(ctx context.Context, filter string) ([]string, error) {
	request := &pb.ListKeysRequest{Namespace: b.namespace, Bucket: b.name, Filter: filter}
	var keys []string
	for {
		var page *pb.ListKeysResponse
		err := b.client.retry(ctx, call{}, func(ctx context.Context, at attempt) (err error) {
			page, err = pb.NewKeyValueServiceClient(at).Keys(ctx, request)
			return err
		})
		if err != nil {
			return nil, err
		}
		if keys, request.After = append(keys, page.Keys...), page.Next; page.Next == "" {
			return keys, nil
		}
	}
}

// Watch passes the current values of the matching keys to handle, and then their changes. caughtUp is set once the
// current values are complete.
//
// Watch returns the first error of handle, a permanent [*Error], or the error of ctx. After [ErrPositionLost],
// deletions may have been missed, so discard the values and watch again.
func (b *Bucket) Watch(ctx context.Context, filter string, handle func(entries []Entry, caughtUp bool) error) error {
	request := &pb.WatchKeysRequest{Namespace: b.namespace, Bucket: b.name, Filter: filter}
	caughtUp := false
	return b.client.retry(ctx, call{isSession: true}, func(ctx context.Context, at attempt) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		responses, err := pb.NewKeyValueServiceClient(at).Watch(ctx, request)
		if err != nil {
			return err
		}
		for {
			response, err := responses.Recv()
			if err != nil {
				return err
			}
			request.Cursor, caughtUp = response.Cursor, caughtUp || response.CaughtUp
			var entries []Entry
			for _, entry := range response.Entries {
				entries = append(entries, entryOf(entry))
			}
			if len(entries) == 0 && !response.CaughtUp {
				continue
			}
			if err := handle(entries, caughtUp); err != nil {
				return final{err}
			}
		}
	})
}
