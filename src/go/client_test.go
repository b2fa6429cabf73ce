package mainstem_test

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"mainstem"
	pb "mainstem/v1"
)

func equal(t *testing.T, got, want any) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func is(t *testing.T, err, kind error) {
	t.Helper()
	if !errors.Is(err, kind) {
		t.Fatalf("got %v, want %v", err, kind)
	}
}

// filled returns a client, and a stream with empty messages and the consumer "c".
func filled(t *testing.T, count int) (*mainstem.Client, string) {
	client, stream := connect(), t.Name()
	t.Cleanup(client.Close)
	check(client.EnsureStream(ctx, &pb.StreamSpec{Name: stream}))
	check(client.EnsureConsumer(ctx, &pb.ConsumerSpec{Stream: stream, Name: "c"}))
	messages := make([]mainstem.Message, count)
	for index := range messages {
		messages[index].Subject = stream
	}
	must(client.PublishBatch(ctx, stream, messages))
	return client, stream
}

func TestInvalidSettingsNameTheCause(t *testing.T) {
	local := []string{"127.0.0.1:1"}
	for cause, config := range map[string]mainstem.Config{
		"no server":    {},
		"HOST:PORT":    {Servers: []string{"http://localhost:7411"}},
		"without TLS":  {Servers: []string{"example.invalid:7411"}, Key: "mst_a"},
		"one API key":  {Servers: local, KeyFile: os.DevNull},
		"PEM":          {Servers: local, CAFile: os.DevNull},
		"Web Token":    {Servers: local, TokenFile: os.DevNull},
		"no such file": {Servers: local, KeyFile: filepath.Join(t.TempDir(), "key")},
	} {
		if _, err := mainstem.NewClient(config); err == nil || !strings.Contains(err.Error(), cause) {
			t.Errorf("got %v, want %q", err, cause)
		}
	}
}

func TestKeyAndTLS(t *testing.T) {
	config := mainstem.Config{Servers: []string{os.Getenv("CLOSED_SERVER")}, CAFile: os.Getenv("CLOSED_CA")}
	ensure := func() error {
		client := must(mainstem.NewClient(config))
		defer client.Close()
		return client.EnsureStream(ctx, &pb.StreamSpec{Name: "secret"})
	}
	is(t, ensure(), mainstem.ErrDenied)
	config.KeyFile = filepath.Join(t.TempDir(), "key")
	check(os.WriteFile(config.KeyFile, []byte("\uFEFF"+os.Getenv("CLOSED_KEY")+"\r\n"), 0o600))
	check(ensure())
}

func TestTokenFile(t *testing.T) {
	file := filepath.Join(t.TempDir(), "token")
	check(os.WriteFile(file, []byte(os.Getenv("CLOSED_TOKEN")+"\n"), 0o600))
	servers := []string{os.Getenv("CLOSED_SERVER")}
	client := must(mainstem.NewClient(mainstem.Config{Servers: servers, CAFile: os.Getenv("CLOSED_CA"), TokenFile: file}))
	defer client.Close()
	equal(t, must(pb.NewAccessServiceClient(client.Conn()).WhoAmI(ctx, &pb.WhoAmIRequest{})).TokenSubject, "sso:pod")
}

func TestWorkerSurvivesTheRotationOfItsKeyFile(t *testing.T) {
	config := mainstem.Config{Servers: []string{os.Getenv("CLOSED_SERVER")}, CAFile: os.Getenv("CLOSED_CA")}
	config.Key = os.Getenv("CLOSED_KEY")
	admin := must(mainstem.NewClient(config))
	defer admin.Close()
	access, ids := pb.NewAccessServiceClient(admin.Conn()), []string{"first0", "second", "third0"}
	key := func(id string) []byte { return []byte("mst_" + id + "_" + strings.Repeat("B", 43)) }
	user := &pb.User{Name: "rotated", Roles: []string{"admin"}}
	for _, id := range ids {
		hash := sha256.Sum256(key(id))
		user.Credentials = append(user.Credentials, &pb.Credential{Id: id, Kind: &pb.Credential_KeySha256{KeySha256: hash[:]}})
	}
	must(access.CreateUser(ctx, &pb.CreateUserRequest{User: user}))
	check(admin.EnsureStream(ctx, &pb.StreamSpec{Name: "rotation"}))
	check(admin.EnsureConsumer(ctx, &pb.ConsumerSpec{Stream: "rotation", Name: "c"}))

	retries, attempts, ended := make(chan string, 100), make(chan uint32, 100), make(chan error, 1)
	config.Key, config.KeyFile = "", filepath.Join(t.TempDir(), "key")
	config.Logf = func(format string, args ...any) { retries <- fmt.Sprintf(format, args...) }
	check(os.WriteFile(config.KeyFile, key(ids[0]), 0o600))
	client := must(mainstem.NewClient(config))
	defer client.Close()
	running, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		ended <- client.Work(running, "rotation", "c", mainstem.WorkOptions{}, func(_ context.Context, job *mainstem.Job) error {
			attempts <- job.Attempt
			return nil
		})
	}()
	process := func() {
		must(admin.Publish(ctx, mainstem.Message{Subject: "rotation"}))
		select {
		case attempt := <-attempts:
			equal(t, attempt, uint32(1))
		case err := <-ended:
			t.Fatal(err)
		}
	}
	rotate := func(from, to string, delay time.Duration) {
		check(os.WriteFile(config.KeyFile+".new", key(to), 0o600))
		check(os.Rename(config.KeyFile+".new", config.KeyFile))
		time.Sleep(delay)
		must(access.UpdateUser(ctx, &pb.UpdateUserRequest{Name: "rotated", RemoveCredentials: []string{from}}))
		process()
	}
	process()
	// With time for a renewal, the session is not interrupted. Without, the client reconnects.
	rotate(ids[0], ids[1], 4*time.Second)
	equal(t, len(retries), 0)
	rotate(ids[1], ids[2], 0)
}

func TestErrorsHaveKinds(t *testing.T) {
	client, stream := filled(t, 1)
	_, err := client.Publish(ctx, mainstem.Message{Subject: "nowhere"})
	is(t, err, mainstem.ErrNotFound)
	_, err = client.PublishIf(ctx, mainstem.Message{Subject: stream}, 0)
	is(t, err, mainstem.ErrConflict)
	_, err = client.Publish(ctx, mainstem.Message{Subject: "\xff"})
	equal(t, err != nil && !errors.Is(err, mainstem.ErrUnavailable), true)
	is(t, client.Work(ctx, stream, "missing", mainstem.WorkOptions{}, nil), mainstem.ErrNotFound)

	ended, cancel := context.WithCancel(ctx)
	cancel()
	err = client.Tail(ended, stream, mainstem.TailOptions{}, nil)
	equal(t, errors.Is(err, context.Canceled) && !errors.Is(err, mainstem.ErrUnavailable), true)
	is(t, client.Tail(ctx, stream, mainstem.TailOptions{Cursor: []byte("?")}, nil), mainstem.ErrPositionLost)
	client.Close()
	_, err = client.Publish(ctx, mainstem.Message{Subject: stream})
	equal(t, fmt.Sprint(err), "mainstem: the client is closed")
}

func TestStoppedWorkerKeepsItsAcksAndUsesNoAttempt(t *testing.T) {
	client, stream := filled(t, 4)
	var seen []string
	work := func(stopAt uint64, result error) {
		running, stop := context.WithCancel(ctx)
		defer stop()
		check(client.Work(running, stream, "c", mainstem.WorkOptions{}, func(_ context.Context, job *mainstem.Job) error {
			seen = append(seen, fmt.Sprint(job.Sequence, "/", job.Attempt))
			if job.Sequence == 1 {
				return mainstem.DeadLetter(errors.New("invalid \xff"))
			}
			if job.Sequence == stopAt {
				stop()
				return result
			}
			return nil
		}))
	}
	work(2, nil)
	work(3, context.Canceled)
	work(4, nil)
	equal(t, seen, []string{"1/1", "2/1", "3/1", "3/1", "4/1"})
	dead := must(pb.NewConsumerServiceClient(client.Conn()).ListDeadLetters(ctx, &pb.ListDeadLettersRequest{Stream: stream, Name: "c"}))
	equal(t, dead.Letters[0].Reason, "invalid \uFFFD")
}

func TestStoppingWorkerLeavesNewJobsToOthers(t *testing.T) {
	client, stream := filled(t, 1)
	limited, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	first, stopFirst := context.WithCancel(limited)
	defer stopFirst()
	check(client.Work(first, stream, "c", mainstem.WorkOptions{Concurrency: 4}, func(context.Context, *mainstem.Job) error {
		stopFirst()
		must(client.Publish(ctx, mainstem.Message{Subject: stream}))
		second, stopSecond := context.WithCancel(limited)
		defer stopSecond()
		var attempt uint32
		check(client.Work(second, stream, "c", mainstem.WorkOptions{}, func(_ context.Context, job *mainstem.Job) error {
			attempt = job.Attempt
			stopSecond()
			return nil
		}))
		if attempt != 1 {
			t.Errorf("the second worker got attempt %d", attempt)
		}
		return nil
	}))
}

// An ack outside the session could release a key while its job is running.
func TestKeyedJobHasNoEarlyOrLateAck(t *testing.T) {
	client, stream := filled(t, 1)
	check(client.EnsureConsumer(ctx, &pb.ConsumerSpec{Stream: stream, Name: "k", Sharing: pb.ConsumerSharing_CONSUMER_SHARING_KEYED}))
	running, stop := context.WithCancel(ctx)
	defer stop()
	var confirmed error
	check(client.Work(running, stream, "k", mainstem.WorkOptions{}, func(ctx context.Context, job *mainstem.Job) error {
		confirmed = job.Confirm(ctx)
		stop()
		return nil
	}))
	equal(t, strings.Contains(fmt.Sprint(confirmed), "shared consumer"), true)
}

func TestTailReportsDeletedMessages(t *testing.T) {
	client, stream := filled(t, 1)
	options := mainstem.TailOptions{StopAtEnd: true}
	var sequences []uint64
	tail := func() error {
		return client.Tail(ctx, stream, options, func(page mainstem.Page) error {
			for _, message := range page.Messages {
				sequences = append(sequences, message.Sequence)
			}
			options.Cursor = page.Cursor
			return nil
		})
	}
	check(tail())
	must(client.PublishBatch(ctx, stream, []mainstem.Message{{Subject: stream}, {Subject: stream}}))
	purge := &pb.PurgeStreamRequest{Name: stream, Upto: &pb.PurgeStreamRequest_Keep{Keep: 1}}
	must(pb.NewStreamServiceClient(client.Conn()).PurgeStream(ctx, purge))
	var gone *mainstem.TruncatedError
	equal(t, errors.As(tail(), &gone), true)
	options.Cursor = gone.Cursor
	check(tail())
	equal(t, append(sequences, gone.From, gone.To), []uint64{1, 3, 2, 3})
}

func TestBucket(t *testing.T) {
	client := connect()
	defer client.Close()
	must(client.EnsureBucket(ctx, &pb.CreateBucketRequest{Bucket: "b"}))
	bucket := must(client.EnsureBucket(ctx, &pb.CreateBucketRequest{Bucket: "b", History: 3}))
	must(bucket.Put(ctx, "a", nil))
	must(bucket.Put(ctx, "b", nil))
	var changes []string
	done := errors.New("done")
	is(t, bucket.Watch(ctx, "a", func(entries []mainstem.Entry, caughtUp bool) error {
		for _, entry := range entries {
			if changes = append(changes, fmt.Sprint(entry.Key, " ", entry.Deleted)); entry.Deleted {
				return done
			}
		}
		if caughtUp {
			return bucket.Delete(ctx, "a")
		}
		return nil
	}), done)
	equal(t, changes, []string{"a false", "a true"})
	equal(t, must(bucket.Keys(ctx, "")), []string{"b"})
	_, err := bucket.Get(ctx, "a")
	is(t, err, mainstem.ErrNotFound)
}

func TestLockIsRenewedUntilItIsLost(t *testing.T) {
	client := connect()
	defer client.Close()
	bucket := must(client.EnsureBucket(ctx, &pb.CreateBucketRequest{Bucket: "locks"}))
	options := mainstem.LockOptions{Lease: 6 * time.Second, NoWait: true}
	var tokens []uint64
	is(t, bucket.WithLock(ctx, "k", options, func(held context.Context, token uint64) error {
		tokens = append(tokens, token)
		time.Sleep(options.Lease + 100*time.Millisecond)
		check(held.Err())
		is(t, bucket.WithLock(ctx, "k", options, nil), mainstem.ErrLockHeld)
		check(bucket.Delete(ctx, "k"))
		<-held.Done()
		return nil
	}), mainstem.ErrLockLost)
	for range "ab" {
		check(bucket.WithLock(ctx, "k", options, func(_ context.Context, token uint64) error {
			equal(t, token > tokens[len(tokens)-1], true)
			tokens = append(tokens, token)
			return nil
		}))
	}
}
