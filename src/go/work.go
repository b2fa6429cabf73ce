package mainstem

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "mainstem/v1"
)

const (
	// stopTimeout limits the wait for the last acks.
	stopTimeout = 10 * time.Second
	// unconfirmedMax is the number of acks that one Settle request takes.
	unconfirmedMax = 1000
)

// Handler processes a job. Returning nil acknowledges it. After an error, the job is retried after the consumer's
// backoff, or after a second; see also [RetryAfter] and [DeadLetter].
//
// The context ends when the worker stops or loses its connection. The handler should then return soon, because its job
// may be running elsewhere, and the worker takes no new job until it has returned.
type Handler func(ctx context.Context, job *Job) error

// WorkOptions has the settings of [Client.Work].
type WorkOptions struct {
	// Concurrency is the number of handlers that run at a time, at most 256. Zero means one.
	// A worker never runs two jobs with the same key of a keyed consumer together.
	Concurrency uint32
}

// Work passes a consumer's messages to handle, at least once each. A job can take longer than the ack wait.
//
// When ctx ends, Work waits for the running handlers, and returns nil once their acks are durable. The unfinished jobs
// do not use up an attempt. Work also returns after a permanent error, such as a deleted consumer.
func (c *Client) Work(ctx context.Context, stream, consumer string, options WorkOptions, handle Handler) error {
	name := fmt.Sprintf("%.24s (pid %d)", filepath.Base(os.Args[0]), os.Getpid())
	w := &worker{client: c, handle: handle, open: &pb.WorkOpen{
		Namespace: c.config.Namespace, Stream: stream, Consumer: consumer, Concurrency: options.Concurrency, Client: name,
	}}
	err := c.retry(ctx, call{isSession: true}, w.session)
	if ctx.Err() == nil {
		return err
	}
	if w.isAckAtRisk {
		lost := status.New(codes.Unavailable, "the connection failed before the last acks were confirmed")
		return &Error{status: lost, mayHaveHappened: true}
	}
	if len(w.unconfirmed) == 0 {
		return nil
	}
	last, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	return c.retry(last, call{isWrite: true}, w.confirm)
}

type worker struct {
	client *Client
	open   *pb.WorkOpen
	handle Handler
	mutex  sync.Mutex
	// unconfirmed has the tokens of the latest finished jobs. Only the orderly end of a session confirms their acks.
	unconfirmed []string
	// isAckAtRisk is set if a finished job of the last session has no token.
	isAckAtRisk bool
	// isClosed is set while the worker waits for the end of a session in which it may send nothing more.
	isClosed bool
}

// confirm repeats the acks that a failed session may have lost.
func (w *worker) confirm(ctx context.Context, at attempt) error {
	if len(w.unconfirmed) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	_, err := acknowledge(ctx, at, w.unconfirmed)
	if err == nil {
		w.unconfirmed = nil
	}
	return err
}

// session returns after all of its handlers, so that the jobs of two sessions never overlap.
func (w *worker) session(ctx context.Context, at attempt) error {
	if err := w.confirm(ctx, at); err != nil {
		return err
	}
	// The call outlives ctx, because closing it in order stores the last results.
	callCtx, hangUp := context.WithCancel(context.Background())
	defer hangUp()
	stream, err := pb.NewDecodedServiceClient(at).Work(callCtx)
	if err != nil {
		return err
	}
	// If Send fails, Recv returns the reason.
	_ = stream.Send(&pb.WorkRequest{Open: w.open})
	w.isAckAtRisk = false

	active, deactivate := context.WithCancel(ctx)
	defer deactivate()
	jobs, ended := make(chan *pb.Job), make(chan error, 1)
	go func() {
		defer deactivate()
		ended <- w.receive(active, stream, jobs)
	}()
	var handlers sync.WaitGroup
	for active.Err() == nil {
		select {
		case job := <-jobs:
			handlers.Add(1)
			go func() {
				defer handlers.Done()
				w.run(active, stream, job)
			}()
		case <-active.Done():
		}
	}
	warning := time.AfterFunc(time.Second, func() {
		w.client.config.Logf("the session of consumer %s is ending, and waits for its running handlers", w.open.Consumer)
	})
	handlers.Wait()
	warning.Stop()

	w.mutex.Lock()
	_ = stream.CloseSend()
	w.isClosed = true
	w.mutex.Unlock()
	defer func() { w.isClosed = false }()
	defer time.AfterFunc(stopTimeout, hangUp).Stop()
	if err = <-ended; err == io.EOF && ctx.Err() != nil {
		w.unconfirmed, w.isAckAtRisk = nil, false
		return nil
	}
	return err
}

// receive reads until the call ends. It returns the jobs that arrive after ctx has ended.
func (w *worker) receive(ctx context.Context, stream pb.DecodedService_WorkClient, jobs chan<- *pb.Job) error {
	for {
		job, err := stream.Recv()
		if err != nil {
			return err
		}
		select {
		case jobs <- job:
		case <-ctx.Done():
			w.giveBack(stream, job)
		}
	}
}

// giveBack frees a job for other workers, without using up an attempt.
func (w *worker) giveBack(stream pb.DecodedService_WorkClient, job *pb.Job) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if why := "the worker has stopped"; !w.isClosed {
		_ = stream.Send(&pb.WorkRequest{Result: &pb.JobResult{Id: job.Id, Error: &why, Stopping: true}})
	}
}

func (w *worker) run(ctx context.Context, stream pb.DecodedService_WorkClient, received *pb.Job) {
	if ctx.Err() != nil {
		w.giveBack(stream, received)
		return
	}
	job := &Job{decode(received.Message), w.open.Stream, w.open.Consumer, received.Attempt, w.client, received.AckToken}
	end := func(error) {}
	if tracer := w.client.config.Tracer; tracer != nil {
		ctx, end = tracer.Process(ctx, job)
	}
	err := w.handle(ctx, job)
	end(err)
	result := resultOf(received.Id, err)
	if err != nil && ctx.Err() != nil && !result.Dead {
		w.giveBack(stream, received)
		return
	}
	if err != nil {
		w.client.config.Logf("attempt %d of message %d:%d in %s failed: %q", job.Attempt, job.Shard, job.Sequence, job.Stream, err)
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if err == nil && received.AckToken == "" {
		w.isAckAtRisk = true
	} else if err == nil {
		if w.unconfirmed = append(w.unconfirmed, received.AckToken); len(w.unconfirmed) > unconfirmedMax {
			w.unconfirmed = w.unconfirmed[1:]
		}
	}
	_ = stream.Send(&pb.WorkRequest{Result: result})
}
