package mainstem

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "mainstem/v1"
)

// Job is a message that a consumer has delivered to [Client.Work].
type Job struct {
	StoredMessage
	Stream, Consumer string
	// Attempt is the number of deliveries, including this one.
	Attempt uint32

	client *Client
	token  string
}

// ResultID returns the message ID for the job's result with this number. Every attempt gets the same ID, so a stream
// stores the result once if its duplicate window covers the time until the last attempt.
func (j *Job) ResultID(number int) string {
	identity := fmt.Sprintf("%s/%s/%d/%d/%d", j.Stream, j.Consumer, j.Shard, j.Sequence, j.AppendTime.UnixMicro())
	hash := sha256.Sum256([]byte(identity))
	return fmt.Sprintf("%x-%d", hash[:16], number)
}

// Confirm acknowledges the job now, and waits until that is durable. Most handlers only need to return nil.
// It needs a shared consumer with the ack policy `explicit`.
func (j *Job) Confirm(ctx context.Context) error {
	if j.token == "" {
		return errors.New("mainstem: only a shared consumer with the ack policy `explicit` confirms single jobs")
	}
	return j.client.retry(ctx, call{isWrite: true}, func(ctx context.Context, at attempt) error {
		stale, err := acknowledge(ctx, at, []string{j.token})
		if stale > 0 {
			return final{errors.New("mainstem: the ack is stale, because the consumer was reset or has failed over")}
		}
		return err
	})
}

// acknowledge returns the number of stale tokens.
func acknowledge(ctx context.Context, at attempt, tokens []string) (int, error) {
	request := &pb.SettleRequest{}
	for _, token := range tokens {
		request.Acks = append(request.Acks, &pb.TokenAck{Token: token, Kind: pb.AckKind_ACK_KIND_DONE})
	}
	response, err := pb.NewDeliveryServiceClient(at).Settle(ctx, request)
	return len(response.GetStale()), err
}

// verdict is an error that also decides what happens to its job.
type verdict struct {
	cause   error
	isDead  bool
	delayUs *uint64
}

func (v verdict) Error() string { return fmt.Sprint(v.cause) }
func (v verdict) Unwrap() error { return v.cause }

// DeadLetter wraps a handler's error, so that the job becomes a dead letter without further attempts.
func DeadLetter(err error) error {
	return verdict{cause: err, isDead: true}
}

// RetryAfter wraps a handler's error, so that the job is retried after this delay instead of the consumer's backoff.
func RetryAfter(delay time.Duration, err error) error {
	us := micros(delay)
	return verdict{cause: err, delayUs: &us}
}

func resultOf(id uint64, err error) *pb.JobResult {
	if err == nil {
		return &pb.JobResult{Id: id}
	}
	var chosen verdict
	errors.As(err, &chosen)
	// The server keeps only the start, and protobuf rejects invalid UTF-8.
	text := strings.ToValidUTF8(fmt.Sprintf("%.256s", err.Error()), "\uFFFD")
	return &pb.JobResult{Id: id, Error: &text, Dead: chosen.isDead, RetryAfterUs: chosen.delayUs}
}
