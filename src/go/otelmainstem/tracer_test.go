package otelmainstem_test

import (
	"context"
	"os"
	"testing"

	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"mainstem"
	"mainstem/otelmainstem"
	pb "mainstem/v1"
)

func TestJobContinuesThePublishersTrace(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	spans := tracetest.NewSpanRecorder()
	tracer := otelmainstem.NewTracer(sdk.NewTracerProvider(sdk.WithSpanProcessor(spans)))
	client, err := mainstem.NewClient(mainstem.Config{Servers: []string{os.Getenv("MAINSTEM_SERVER")}, Tracer: tracer})
	check(err)
	defer client.Close()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	check(client.EnsureStream(ctx, &pb.StreamSpec{Name: "traced"}))
	check(client.EnsureConsumer(ctx, &pb.ConsumerSpec{Stream: "traced", Name: "c"}))
	_, err = client.Publish(ctx, mainstem.Message{Subject: "traced"})
	check(err)
	check(client.Work(ctx, "traced", "c", mainstem.WorkOptions{}, func(context.Context, *mainstem.Job) error {
		stop()
		return nil
	}))

	send, process := spans.Ended()[0], spans.Ended()[1]
	if send.Name() != "send" || process.Name() != "process traced" || process.Parent().SpanID() != send.SpanContext().SpanID() {
		t.Fatalf("%s is not the parent of %s", send.Name(), process.Name())
	}
}
