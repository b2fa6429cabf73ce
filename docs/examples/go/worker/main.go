package main

import (
	"context"
	"log"
	"os"

	"mainstem"
)

func main() {
	client, err := mainstem.NewClient(mainstem.Config{Servers: os.Args[1:]})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(client.Work(context.Background(), "jobs", "workers", mainstem.WorkOptions{}, func(_ context.Context, job *mainstem.Job) error {
		log.Printf("processed %s", job.Payload)
		return nil
	}))
}
