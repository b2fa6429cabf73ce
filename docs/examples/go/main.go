// Publishes each line of standard input, tails the stream and works it as a queue. The arguments are node addresses.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"time"

	pb "example/mainstem/v1"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
)

var ctx = context.Background()
var nodes []*grpc.ClientConn

// retry calls one node after another until the call succeeds. It exits if the request cannot work.
func retry(call func(*grpc.ClientConn) error) {
	for i, err := 1, call(nodes[0]); err != nil; i, err = i+1, call(nodes[i%len(nodes)]) {
		for _, detail := range status.Convert(err).Details() {
			if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Metadata["retry"] == "cannot_work" {
				log.Fatal(err)
			}
		}
		log.Print("retrying: ", err)
		time.Sleep(100 * time.Millisecond)
	}
}

var position *pb.StartPosition // Each call of tail resumes here.

func tail(node *grpc.ClientConn) error {
	stream, err := pb.NewDecodedServiceClient(node).Tail(ctx, &pb.TailRequest{Stream: "jobs", Start: position})
	for err == nil {
		var response *pb.TailResponse
		if response, err = stream.Recv(); err == nil {
			for _, stored := range response.Messages {
				fmt.Printf("read %s\n", stored.Message.Payload)
			}
			position = &pb.StartPosition{At: &pb.StartPosition_Cursor{Cursor: response.Cursor}}
		}
	}
	return err
}

func work(node *grpc.ClientConn) error {
	session, err := pb.NewDecodedServiceClient(node).Work(ctx)
	if err != nil {
		return err
	}
	// If Send fails, the next Recv returns the reason.
	session.Send(&pb.WorkRequest{Open: &pb.WorkOpen{Stream: "jobs", Consumer: "workers"}})
	for {
		job, err := session.Recv()
		if err != nil {
			return err
		}
		fmt.Printf("processed %s\n", job.Message.Message.Payload)
		session.Send(&pb.WorkRequest{Result: &pb.JobResult{Id: job.Id}})
	}
}

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: example HOST:PORT...")
	}
	pings := grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second})
	for _, address := range os.Args[1:] {
		node, err := grpc.Dial(address, grpc.WithInsecure(), pings)
		if err != nil {
			log.Fatal(err)
		}
		nodes = append(nodes, node)
	}
	go retry(tail)
	go retry(work)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		id := fmt.Sprint(os.Getpid(), time.Now().UnixNano()) // The server deduplicates retries by this ID.
		request := &pb.PublishRequest{Messages: []*pb.Message{{Subject: "jobs", Payload: lines.Bytes(), MessageId: &id}}}
		retry(func(node *grpc.ClientConn) error {
			_, err := pb.NewPublishServiceClient(node).Publish(ctx, request)
			return err
		})
	}
	select {} // Keep reading and working until Ctrl-C.
}
