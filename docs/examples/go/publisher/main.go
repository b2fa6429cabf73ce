package main

import (
	"context"
	"log"
	"os"

	"mainstem"
)

func main() {
	client, err := mainstem.NewClient(mainstem.Config{Servers: os.Args[2:]})
	if err != nil {
		log.Fatal(err)
	}
	job := mainstem.Message{Subject: "jobs", Payload: []byte(os.Args[1])}
	if _, err := client.Publish(context.Background(), job); err != nil {
		log.Fatal(err)
	}
}
