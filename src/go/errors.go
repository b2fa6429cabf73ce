package mainstem

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// These are the kinds of an [Error], for [errors.Is]. One error can be of several kinds.
var (
	// ErrNotFound means that the stream, consumer, bucket or key does not exist.
	ErrNotFound = errors.New("mainstem: not found")
	// ErrDenied means that the key or token is missing or invalid, or that a grant is missing.
	ErrDenied = errors.New("mainstem: access denied")
	// ErrConflict means that the condition of a write was not met.
	ErrConflict = errors.New("mainstem: the condition was not met")
	// ErrStreamFull means that the stream or the subject is at its limit, and rejects new messages.
	ErrStreamFull = errors.New("mainstem: the stream is full")
	// ErrPositionLost means that a tail or a watch cannot continue, for example after a forced failover. Start it again.
	ErrPositionLost = errors.New("mainstem: the position is no longer valid")
	// ErrUnavailable means that the failure is temporary, but has outlasted the retries.
	ErrUnavailable = errors.New("mainstem: unavailable")
	// ErrOutcomeUnknown means that the call may have taken effect. Without it, the call has changed nothing.
	ErrOutcomeUnknown = errors.New("mainstem: the outcome is unknown")
	// ErrLockHeld means that another client holds the lock.
	ErrLockHeld = errors.New("mainstem: the lock is held")
	// ErrLockLost means that the lease of a lock could not be renewed.
	ErrLockLost = errors.New("mainstem: the lock was lost")
)

// Error is the failure of a call.
type Error struct {
	// Reason is one of the stable identifiers in docs/reference/errors.md. It is empty if no server has responded.
	Reason string
	// Metadata has the server's details, such as "actual" after a failed condition.
	Metadata map[string]string

	status          *status.Status
	isRetryable     bool
	mayHaveHappened bool
	// cause is the error of the context that ended the retries.
	cause error
}

func (e *Error) Error() string {
	text := "mainstem: " + e.status.Message()
	if e.Reason != "" {
		text += " [" + e.Reason + "]"
	}
	if e.cause != nil && e.cause.Error() != e.status.Message() {
		text = fmt.Sprintf("%s (%v)", text, e.cause)
	}
	if e.mayHaveHappened {
		text += "; the outcome is unknown"
	}
	return text
}

// GRPCStatus returns the status of the last attempt.
func (e *Error) GRPCStatus() *status.Status { return e.status }

// Unwrap returns the error of the context, if that has ended the call.
func (e *Error) Unwrap() error { return e.cause }

// Is reports whether the error is of a kind such as [ErrNotFound].
func (e *Error) Is(kind error) bool {
	switch code := e.status.Code(); kind {
	case ErrNotFound:
		return code == codes.NotFound
	case ErrDenied:
		return code == codes.Unauthenticated || code == codes.PermissionDenied
	case ErrConflict:
		return e.Reason == "EXPECTATION_FAILED"
	case ErrStreamFull:
		return e.Reason == "STREAM_FULL" || e.Reason == "SUBJECT_FULL"
	case ErrPositionLost:
		return e.Reason == "BAD_CURSOR" || e.Reason == "WATCH_EXPIRED"
	case ErrUnavailable:
		return e.isRetryable && e.cause != context.Canceled
	case ErrOutcomeUnknown:
		return e.mayHaveHappened
	case ErrLockHeld:
		return e.Reason == "LOCK_HELD"
	}
	return false
}

// errorOf classifies the error of an attempt.
func errorOf(err error) *Error {
	if known, ok := err.(*Error); ok {
		return known
	}
	e := &Error{status: status.Convert(err)}
	for _, detail := range e.status.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "mainstem.dev" {
			e.Reason, e.Metadata = info.Reason, info.Metadata
		}
	}
	switch e.status.Code() {
	case codes.Unavailable, codes.ResourceExhausted, codes.Aborted, codes.DeadlineExceeded, codes.Unknown, codes.Canceled:
		e.isRetryable = true
	case codes.Internal:
		// gRPC uses this code both for a broken stream and for a request that it cannot encode.
		e.isRetryable = !strings.Contains(e.status.Message(), "error while marshaling")
	}
	class := e.Metadata["retry"]
	e.mayHaveHappened = class == "may_have_happened" || (class == "" && e.isRetryable)
	// The application decides whether to wait for space or for a lock.
	e.isRetryable = e.isRetryable && class != "cannot_work" && !e.Is(ErrStreamFull) && !e.Is(ErrLockHeld)
	return e
}
