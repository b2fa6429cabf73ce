// The load of the benchmark `go-unary`. It prints the acknowledged messages per second after the warm-up.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"mainstem"
)

func main() {
	subject := flag.String("subject", "", "the subject of the messages")
	callers := flag.Int("callers", 0, "the number of goroutines")
	bytes := flag.Int("bytes", 0, "the size of a payload")
	warmup := flag.Duration("warmup", 0, "the time before the measurement")
	measure := flag.Duration("measure", 0, "the duration of the measurement")
	flag.Parse()
	client, err := mainstem.NewClient(mainstem.Config{Servers: flag.Args()})
	if err != nil {
		log.Fatal(err)
	}
	var acks atomic.Uint64
	message := mainstem.Message{Subject: *subject, Payload: make([]byte, *bytes)}
	for caller := 0; caller < *callers; caller++ {
		go func() {
			for ; ; acks.Add(1) {
				if _, err := client.Publish(context.Background(), message); err != nil {
					log.Fatal(err)
				}
			}
		}()
	}
	time.Sleep(*warmup)
	before, started := acks.Load(), time.Now()
	time.Sleep(*measure)
	fmt.Println(float64(acks.Load()-before) / time.Since(started).Seconds())
}
