// Package otelmainstem creates OpenTelemetry spans for publishes and jobs, and carries the W3C trace context in the
// messages' headers.
package otelmainstem

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"mainstem"
)

// headersMax is the server's limit. A message without room for the trace context is sent without it.
const headersMax = 64

type tracer struct{ trace.Tracer }

// NewTracer returns a value for [mainstem.Config.Tracer]. The provider is usually otel.GetTracerProvider().
func NewTracer(provider trace.TracerProvider) mainstem.Tracer {
	return tracer{provider.Tracer("mainstem")}
}

func (t tracer) Send(ctx context.Context, stream string, message *mainstem.Message) func(error) {
	ctx, span := t.start(ctx, "send", trace.SpanKindProducer, stream, message)
	if message.Header("traceparent") == nil && len(message.Headers)+2 <= headersMax {
		propagation.TraceContext{}.Inject(ctx, carrier{message})
	}
	return func(err error) { end(span, err) }
}

func (t tracer) Process(ctx context.Context, job *mainstem.Job) (context.Context, func(error)) {
	ctx = propagation.TraceContext{}.Extract(ctx, carrier{&job.Message})
	ctx, span := t.start(ctx, "process", trace.SpanKindConsumer, job.Stream, &job.Message)
	span.SetAttributes(attribute.String("messaging.consumer.group.name", job.Consumer))
	return ctx, func(err error) { end(span, err) }
}

func (t tracer) start(
	ctx context.Context, operation string, kind trace.SpanKind, stream string, message *mainstem.Message,
) (context.Context, trace.Span) {
	attributes := []attribute.KeyValue{
		attribute.String("messaging.system", "mainstem"),
		attribute.String("messaging.operation.name", operation),
		attribute.String("messaging.operation.type", operation),
		attribute.String("mainstem.subject", message.Subject),
	}
	if stream != "" {
		attributes = append(attributes, attribute.String("messaging.destination.name", stream))
	}
	if message.ID != "" {
		attributes = append(attributes, attribute.String("messaging.message.id", message.ID))
	}
	name := strings.TrimSpace(operation + " " + stream)
	return t.Start(ctx, name, trace.WithSpanKind(kind), trace.WithAttributes(attributes...))
}

func end(span trace.Span, err error) {
	if err != nil {
		kind := fmt.Sprintf("%T", err)
		var failure *mainstem.Error
		if errors.As(err, &failure) && failure.Reason != "" {
			kind = failure.Reason
		}
		span.SetAttributes(attribute.String("error.type", kind))
		span.SetStatus(codes.Error, err.Error())
	}
	span.End()
}

// carrier gives the propagator access to a message's headers.
type carrier struct{ message *mainstem.Message }

func (c carrier) Get(name string) string { return string(c.message.Header(name)) }

func (c carrier) Set(name, value string) {
	if value != "" {
		c.message.Headers = append(c.message.Headers, mainstem.Header{Name: name, Value: []byte(value)})
	}
}

func (c carrier) Keys() (names []string) {
	for _, header := range c.message.Headers {
		names = append(names, header.Name)
	}
	return names
}
