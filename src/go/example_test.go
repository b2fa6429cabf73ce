package mainstem_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	"mainstem"
	pb "mainstem/v1"
)

// The examples need an empty server, such as `mainstem dev`, whose address is in MAINSTEM_SERVER.
var ctx = context.Background()

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func connect() *mainstem.Client {
	return must(mainstem.NewClient(mainstem.Config{Servers: []string{os.Getenv("MAINSTEM_SERVER")}}))
}

func ExampleClient_Publish() {
	client := connect()
	defer client.Close()
	check(client.EnsureStream(ctx, &pb.StreamSpec{Name: "payments"}))

	payment := mainstem.Message{Subject: "payments.eu", Payload: []byte("9.50"), ID: "payment-17"}
	fmt.Printf("%+v\n", must(client.Publish(ctx, payment)))
	fmt.Printf("%+v\n", must(client.Publish(ctx, payment)))
	// Output:
	// {Shard:0 Sequence:1 Duplicate:false}
	// {Shard:0 Sequence:1 Duplicate:true}
}

func ExampleClient_Tail() {
	client := connect()
	defer client.Close()
	check(client.EnsureStream(ctx, &pb.StreamSpec{Name: "clicks"}))

	options := mainstem.TailOptions{StopAtEnd: true}
	for _, page := range []string{"home", "cart"} {
		must(client.Publish(ctx, mainstem.Message{Subject: "clicks." + page}))
		check(client.Tail(ctx, "clicks", options, func(page mainstem.Page) error {
			for _, message := range page.Messages {
				fmt.Println(message.Sequence, message.Subject)
			}
			options.Cursor = page.Cursor
			return nil
		}))
	}
	// Output:
	// 1 clicks.home
	// 2 clicks.cart
}

// This worker stores one invoice for each order, although its first attempt fails after the publish.
func ExampleClient_Work() {
	client := connect()
	defer client.Close()
	check(client.EnsureStream(ctx, &pb.StreamSpec{Name: "orders"}))
	check(client.EnsureStream(ctx, &pb.StreamSpec{Name: "invoices"}))
	check(client.EnsureConsumer(ctx, &pb.ConsumerSpec{Stream: "orders", Name: "billing"}))
	must(client.Publish(ctx, mainstem.Message{Subject: "orders.new", Payload: []byte("a book")}))

	running, stop := context.WithCancel(ctx)
	defer stop()
	check(client.Work(running, "orders", "billing", mainstem.WorkOptions{}, func(ctx context.Context, job *mainstem.Job) error {
		ack, err := client.Publish(ctx, mainstem.Message{Subject: "invoices.new", Payload: job.Payload, ID: job.ResultID(0)})
		if err != nil {
			return err
		}
		fmt.Println("attempt", job.Attempt, "has invoice", ack.Sequence)
		if job.Attempt == 1 {
			return mainstem.RetryAfter(0, errors.New("the mail server is busy"))
		}
		stop()
		return nil
	}))
	// Output:
	// attempt 1 has invoice 1
	// attempt 2 has invoice 1
}

func ExampleBucket_PutIf() {
	client := connect()
	defer client.Close()
	settings := must(client.EnsureBucket(ctx, &pb.CreateBucketRequest{Bucket: "settings"}))

	revision := must(settings.Put(ctx, "shop.currency", []byte("EUR")))
	must(settings.PutIf(ctx, "shop.currency", []byte("CHF"), revision))
	_, err := settings.PutIf(ctx, "shop.currency", []byte("USD"), revision)
	fmt.Println(errors.Is(err, mainstem.ErrConflict), string(must(settings.Get(ctx, "shop.currency")).Value))
	// Output: true CHF
}

func ExampleBucket_WithLock() {
	client := connect()
	defer client.Close()
	locks := must(client.EnsureBucket(ctx, &pb.CreateBucketRequest{Bucket: "leases"}))

	check(locks.WithLock(ctx, "report", mainstem.LockOptions{}, func(ctx context.Context, fencingToken uint64) error {
		fmt.Println("holding the lock")
		return nil
	}))
	// Output: holding the lock
}
