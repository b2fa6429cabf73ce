// The Go worker of test_scenarios.py, which describes the protocol. The arguments are the addresses, and the number of
// messages that the scenario holds at a time.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"mainstem"
)

// running is a job whose handler waits for its result.
type running struct {
	job    *mainstem.Job
	result chan error
}

type worker struct {
	client  *mainstem.Client
	started chan running
	held    map[string]running
	stop    context.CancelFunc
	ended   chan error
}

func number(text string) uint64 {
	parsed, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	return parsed
}

func (w *worker) handle(ctx context.Context, job *mainstem.Job) error {
	result := make(chan error)
	select {
	case w.started <- running{job, result}:
		return <-result
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (w *worker) publish(words []string) (string, error) {
	message := mainstem.Message{Subject: words[0], ID: words[1]}
	var ack mainstem.Ack
	var err error
	if len(words) > 2 {
		ack, err = w.client.PublishIf(context.Background(), message, number(words[2]))
	} else {
		ack, err = w.client.Publish(context.Background(), message)
	}
	return fmt.Sprint(map[bool]string{false: "stored ", true: "duplicate "}[ack.Duplicate], ack.Sequence), err
}

func (w *worker) execute(command string, words []string) (string, error) {
	failure := errors.New("the scenario has rejected the job")
	switch command {
	case "publish":
		return w.publish(words)
	case "open":
		var ctx context.Context
		ctx, w.stop = context.WithCancel(context.Background())
		options := mainstem.WorkOptions{Concurrency: uint32(number(os.Args[2]))}
		go func() { w.ended <- w.client.Work(ctx, words[0], words[1], options, w.handle) }()
	case "next":
		select {
		case next := <-w.started:
			w.held[fmt.Sprint(next.job.Sequence)] = next
			return fmt.Sprint("message ", next.job.Sequence, next.job.Attempt), nil
		case err := <-w.ended:
			return "", err
		case <-time.After(time.Duration(number(words[0])) * time.Millisecond):
			return "none", nil
		}
	case "ack":
		w.held[words[0]].result <- nil
	case "confirm":
		err := w.held[words[0]].job.Confirm(context.Background())
		w.held[words[0]].result <- err
		return "ok", err
	case "nak":
		if len(words) > 1 {
			failure = mainstem.RetryAfter(time.Duration(number(words[1]))*time.Millisecond, failure)
		}
		w.held[words[0]].result <- failure
	case "close":
		w.stop()
		return "ok", <-w.ended
	default:
		log.Fatal("unknown command: ", command)
	}
	return "ok", nil
}

func main() {
	client, err := mainstem.NewClient(mainstem.Config{Servers: strings.Split(os.Args[1], ",")})
	if err != nil {
		log.Fatal(err)
	}
	w := &worker{client: client, started: make(chan running), held: map[string]running{}, ended: make(chan error)}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		response, err := w.execute(words[0], words[1:])
		var failure *mainstem.Error
		if errors.As(err, &failure) {
			log.Print(err)
			response = "error " + failure.Reason
		} else if err != nil {
			log.Fatal(err)
		}
		fmt.Println(response)
	}
}
