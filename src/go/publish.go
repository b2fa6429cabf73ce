package mainstem

import (
	"context"
	"strings"

	pb "mainstem/v1"
)

// Ack confirms that a quorum has written a message to disk.
type Ack struct {
	Shard    uint32
	Sequence uint64
	// Duplicate is set if an earlier call or attempt has stored the message. Sequence is then that of the original.
	Duplicate bool
}

// Publish stores a message in the stream that has its subject. For throughput, call it from many goroutines.
func (c *Client) Publish(ctx context.Context, message Message) (Ack, error) {
	return first(c.publish(ctx, &pb.PublishRequest{}, []Message{message}))
}

// PublishIf stores a message only if the last message of its subject has this sequence, or 0 if there must be none.
// Otherwise it fails with [ErrConflict].
func (c *Client) PublishIf(ctx context.Context, message Message, lastSequence uint64) (Ack, error) {
	expect := &pb.Expectation{Subject: &pb.SubjectExpectation{Subject: message.Subject, LastSequence: lastSequence}}
	return first(c.publish(ctx, &pb.PublishRequest{Expect: expect}, []Message{message}))
}

// PublishBatch stores up to 1,000 messages in order. The messages of each shard are stored together, or not at all.
func (c *Client) PublishBatch(ctx context.Context, stream string, messages []Message) ([]Ack, error) {
	if len(messages) == 0 {
		return nil, nil
	}
	return c.publish(ctx, &pb.PublishRequest{Stream: stream}, messages)
}

func first(acks []Ack, err error) (Ack, error) {
	if err != nil {
		return Ack{}, err
	}
	return acks[0], nil
}

func (c *Client) publish(ctx context.Context, request *pb.PublishRequest, messages []Message) (acks []Ack, err error) {
	request.Namespace = c.config.Namespace
	for _, message := range messages {
		message := message
		if message.ID == "" {
			message.ID = newID()
		}
		if c.config.Tracer != nil {
			// Appending must not write into the caller's array.
			message.Headers = message.Headers[:len(message.Headers):len(message.Headers)]
			end := c.config.Tracer.Send(ctx, request.Stream, &message)
			defer func() { end(err) }()
		}
		request.Messages = append(request.Messages, message.encode())
	}
	route := request.Stream
	if route == "" {
		token, _, _ := strings.Cut(messages[0].Subject, ".")
		route = token + "."
	}
	err = c.retry(ctx, call{route: route, isWrite: true}, func(ctx context.Context, at attempt) error {
		if !at.unknownSince.IsZero() {
			// The server refuses the retry if it may have forgotten the IDs.
			ago := micros(age(at.unknownSince))
			request.FirstSentUsAgo = &ago
		}
		response, err := pb.NewPublishServiceClient(at).Publish(ctx, request)
		for _, ack := range response.GetAcks() {
			acks = append(acks, Ack{ack.Shard, ack.Sequence, ack.Duplicate})
		}
		if leader := response.GetLeader(); leader != nil && at.cluster == "" {
			c.nodes.follow(route, leader.Address)
		}
		return err
	})
	return acks, err
}
