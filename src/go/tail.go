package mainstem

import (
	"context"
	"fmt"
	"io"
	"time"

	pb "mainstem/v1"
)

// TailOptions selects the messages that [Client.Tail] reads. By default, it reads all of them and waits for more.
type TailOptions struct {
	// Filters are subjects, which can have the wildcards * and >. A message must match one of them.
	Filters []string
	// Cursor continues after the [Page] that had it. It takes precedence over Since and FromNow.
	Cursor []byte
	// Since skips the messages that were stored before this time.
	Since time.Time
	// FromNow skips the messages that are already stored.
	FromNow bool
	// StopAtEnd returns after the messages that are already stored.
	StopAtEnd bool
}

// Page has the next messages of a stream, in order within each shard.
type Page struct {
	Messages []StoredMessage
	// Cursor is the position after this page. Save it after processing the messages.
	Cursor []byte
	// CaughtUp is set when the pages have had every message that was stored before the last connection.
	CaughtUp bool
}

// TruncatedError reports that messages were deleted before [Client.Tail] read them.
type TruncatedError struct {
	Shard uint32
	// The sequences from From up to, but excluding, To are missing.
	From, To uint64
	// Cursor continues after the missing messages.
	Cursor []byte
}

func (e *TruncatedError) Error() string {
	return fmt.Sprintf("mainstem: sequences %d to %d of shard %d are no longer stored", e.From, e.To-1, e.Shard)
}

// Tail passes a stream's messages to handle, and resumes after a failure without a gap or a duplicate.
// It returns the first error of handle, a [*TruncatedError], a permanent [*Error], or the error of ctx.
//
// A forced failover can invalidate a cursor. After [ErrPositionLost], set Since to a time before the last messages that
// you processed.
func (c *Client) Tail(ctx context.Context, stream string, options TailOptions, handle func(Page) error) error {
	request := &pb.TailRequest{Namespace: c.config.Namespace, Stream: stream, Filters: options.Filters, StopAtTail: options.StopAtEnd}
	if len(options.Cursor) > 0 {
		request.Start = startAt(options.Cursor)
	} else if !options.Since.IsZero() {
		request.Start = &pb.StartPosition{At: &pb.StartPosition_TimeUs{TimeUs: uint64(options.Since.UnixMicro())}}
	} else if options.FromNow {
		request.Start = &pb.StartPosition{At: &pb.StartPosition_New{New: &pb.New{}}}
	}
	return c.retry(ctx, call{isSession: true}, func(ctx context.Context, at attempt) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		responses, err := pb.NewDecodedServiceClient(at).Tail(ctx, request)
		for err == nil {
			var response *pb.TailResponse
			if response, err = responses.Recv(); err == nil {
				request.Start = startAt(response.Cursor)
				if err := deliver(response, handle); err != nil {
					return final{err}
				}
			}
		}
		if err == io.EOF && options.StopAtEnd {
			return nil
		}
		return err
	})
}

func startAt(cursor []byte) *pb.StartPosition {
	return &pb.StartPosition{At: &pb.StartPosition_Cursor{Cursor: cursor}}
}

func deliver(response *pb.TailResponse, handle func(Page) error) error {
	if gone := response.Truncated; gone != nil {
		return &TruncatedError{gone.Shard, gone.From, gone.To, response.Cursor}
	}
	if len(response.Messages) == 0 && !response.CaughtUp {
		return nil
	}
	page := Page{Cursor: response.Cursor, CaughtUp: response.CaughtUp}
	for _, stored := range response.Messages {
		page.Messages = append(page.Messages, decode(stored))
	}
	return handle(page)
}
