package mainstem

import (
	"context"

	"google.golang.org/protobuf/proto"

	pb "mainstem/v1"
)

// Creating an object waits for the election of its leaders.
var declaration = call{isWrite: true, timeout: 4 * firstTimeout}

// EnsureStream creates a stream if it is missing. Otherwise it applies the settings that have changed since the last
// call, and keeps an operator's other edits. It fails if that would delete messages.
func (c *Client) EnsureStream(ctx context.Context, spec *pb.StreamSpec) error {
	request := &pb.CreateStreamRequest{Spec: &pb.StreamSpec{Namespace: c.config.Namespace}, RequestId: newID()}
	proto.Merge(request.Spec, spec)
	return c.retry(ctx, declaration, func(ctx context.Context, at attempt) error {
		_, err := pb.NewStreamServiceClient(at).EnsureStream(ctx, request)
		return err
	})
}

// EnsureConsumer is like [Client.EnsureStream] for a consumer.
func (c *Client) EnsureConsumer(ctx context.Context, spec *pb.ConsumerSpec) error {
	request := &pb.CreateConsumerRequest{Spec: &pb.ConsumerSpec{Namespace: c.config.Namespace}, Ensure: true}
	proto.Merge(request.Spec, spec)
	return c.retry(ctx, declaration, func(ctx context.Context, at attempt) error {
		_, err := pb.NewConsumerServiceClient(at).CreateConsumer(ctx, request)
		return err
	})
}

// EnsureBucket is like [Client.EnsureStream] for a bucket.
func (c *Client) EnsureBucket(ctx context.Context, settings *pb.CreateBucketRequest) (*Bucket, error) {
	request := &pb.CreateBucketRequest{Namespace: c.config.Namespace, Ensure: true}
	proto.Merge(request, settings)
	err := c.retry(ctx, declaration, func(ctx context.Context, at attempt) error {
		_, err := pb.NewKeyValueServiceClient(at).CreateBucket(ctx, request)
		return err
	})
	if err != nil {
		return nil, err
	}
	return &Bucket{c, request.Namespace, request.Bucket}, nil
}
