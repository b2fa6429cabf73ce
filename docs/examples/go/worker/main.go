// Processes the jobs of a consumer. The arguments are node addresses.
package main

import (
	"context"
	"log"
	"os"
	"time"

	pb "example/mainstem/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
)

func work(address string) error {
	node, err := grpc.Dial(address, grpc.WithInsecure(), grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second}))
	if err != nil {
		return err
	}
	defer node.Close()
	session, err := pb.NewDecodedServiceClient(node).Work(context.Background())
	request := &pb.WorkRequest{Open: &pb.WorkOpen{Stream: "jobs", Consumer: "workers"}}
	for err == nil {
		session.Send(request) // If Send fails, Recv returns the reason.
		var job *pb.Job
		if job, err = session.Recv(); err == nil {
			log.Printf("processed %s", job.Message.Message.Payload)
			request = &pb.WorkRequest{Result: &pb.JobResult{Id: job.Id}} // Set Error to retry the job.
		}
	}
	return err
}

func main() {
	for nodes := os.Args[1:]; len(nodes) > 0; nodes = append(nodes[1:], nodes[0]) {
		log.Print("reconnecting: ", work(nodes[0]))
		time.Sleep(time.Second)
	}
}
