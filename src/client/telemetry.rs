//! OpenTelemetry spans for publishing and processing, and W3C trace context in message headers.
//!
//! The headers are encoded here, because OpenTelemetry's W3C propagator is part of its SDK, and the global propagator
//! does nothing by default.

use bytes::Bytes;
use opentelemetry::trace::{
    FutureExt as _, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt as _, Tracer as _,
};
use opentelemetry::{Context, KeyValue, SpanId, TraceFlags, TraceId, global};

use crate::model::batch::content_bytes;
use crate::model::limits::HEADERS_MAX;
use crate::{Client, Consumer, Message, StoredMessage};

const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";

impl Client {
    /// Enables tracing with OpenTelemetry's global tracer provider, for this client and the handles that it opens.
    ///
    /// Each published message gets a `send` span, whose context is stored in the headers `traceparent` and
    /// `tracestate`. [`Consumer::run`] runs each handler in a `process` span. Writes to buckets, locks and counters are
    /// not traced.
    #[must_use]
    pub fn with_tracing(mut self) -> Self {
        self.is_traced = true;
        self
    }
}

impl Consumer {
    /// Starts a `process` span as a child of the message's trace context, and returns a context that contains the span.
    /// The span ends when the last clone of that context is dropped.
    ///
    /// Without [`Client::with_tracing`], this returns the current context.
    #[must_use = "the span ends when the context is dropped"]
    pub fn process_context(&self, message: &StoredMessage) -> Context {
        self.process_span(message).map_or_else(Context::current, |span| span.0)
    }
}

/// Returns the trace context in a message's headers. The context is empty if `traceparent` is missing or malformed.
pub fn trace_context(message: &StoredMessage) -> Context {
    parse(&message.headers).map_or_else(Context::new, |parent| Context::new().with_remote_span_context(parent))
}

/// A messaging span, which ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Span(Context);

impl Span {
    /// Starts a `send` span in the current context, and adds its headers to the message. The message is unchanged if it
    /// has a `traceparent`, or if it would exceed `bytes_max` or the header limit.
    pub(crate) fn send(stream: &str, message: &mut Message, bytes_max: usize) -> Self {
        let attributes = message_attributes(&message.subject, message.message_id.as_deref());
        let span = Self::start("send", SpanKind::Producer, stream, attributes, &Context::current());
        inject(span.0.span().span_context(), message, bytes_max);
        span
    }

    pub(crate) fn process(stream: &str, consumer: &str, message: &StoredMessage) -> Self {
        let mut attributes = message_attributes(&message.subject, message.message_id.as_deref());
        attributes.push(KeyValue::new("messaging.consumer.group.name", consumer.to_owned()));
        Self::start(
            "process",
            SpanKind::Consumer,
            stream,
            attributes,
            &trace_context(message),
        )
    }

    fn start(
        operation: &'static str,
        kind: SpanKind,
        stream: &str,
        mut attributes: Vec<KeyValue>,
        parent: &Context,
    ) -> Self {
        attributes.extend([
            KeyValue::new("messaging.system", "mainstem"),
            KeyValue::new("messaging.operation.name", operation),
            KeyValue::new("messaging.operation.type", operation),
        ]);
        let builder = if stream.is_empty() {
            SpanBuilder::from_name(operation)
        } else {
            attributes.push(KeyValue::new("messaging.destination.name", stream.to_owned()));
            SpanBuilder::from_name(format!("{operation} {stream}"))
        };
        let builder = builder.with_kind(kind).with_attributes(attributes);
        // The tracer is not cached, because it would ignore a provider that is installed later.
        Span(parent.with_span(global::tracer("mainstem").build_with_context(builder, parent)))
    }

    /// Runs `work` with this span as the current one.
    pub(crate) fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        work.with_context(self.0.clone())
    }

    pub(crate) fn fail(&self, error_type: &str, description: &str) {
        let span = self.0.span();
        span.set_attribute(KeyValue::new("error.type", error_type.to_owned()));
        span.set_status(Status::error(description.to_owned()));
    }
}

fn message_attributes(subject: &str, id: Option<&str>) -> Vec<KeyValue> {
    let mut attributes = vec![KeyValue::new("mainstem.subject", subject.to_owned())];
    attributes.extend(id.map(|id| KeyValue::new("messaging.message.id", id.to_owned())));
    attributes
}

fn inject(context: &SpanContext, message: &mut Message, bytes_max: usize) {
    if !context.is_valid() || header(&message.headers, TRACEPARENT).is_some() {
        return;
    }
    let own_headers = message.headers.len();
    let flags = context.trace_flags();
    let parent = format!("00-{}-{}-{flags:02x}", context.trace_id(), context.span_id());
    message.headers.push((TRACEPARENT.to_owned(), parent.into()));
    let state = context.trace_state().header();
    if !state.is_empty() {
        message.headers.push((TRACESTATE.to_owned(), state.into()));
    }
    if message.headers.len() > HEADERS_MAX || message.with_fields(content_bytes) > bytes_max {
        message.headers.truncate(own_headers);
    }
}

/// Returns the last header with this name. Case is ignored, because HTTP and NATS clients may capitalise names.
fn header<'a>(headers: &'a [(String, Bytes)], name: &str) -> Option<&'a [u8]> {
    let found = headers.iter().rfind(|(found, _)| found.eq_ignore_ascii_case(name));
    found.map(|(_, value)| &value[..])
}

fn parse(headers: &[(String, Bytes)]) -> Option<SpanContext> {
    let text = |name| str::from_utf8(header(headers, name)?).ok();
    let mut fields = text(TRACEPARENT)?.trim().split('-');
    let mut hex = |digits: usize| {
        let is_hex = |field: &&str| field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        fields.next().filter(|field| field.len() == digits).filter(is_hex)
    };
    let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
    // Only versions after 00 may have further fields.
    if version == "ff" || (version == "00" && fields.next().is_some()) {
        return None;
    }
    let context = SpanContext::new(
        TraceId::from_hex(trace_id).ok()?,
        SpanId::from_hex(span_id).ok()?,
        TraceFlags::new(u8::from_str_radix(flags, 16).ok()?),
        true,
        text(TRACESTATE)
            .and_then(|state| state.parse().ok())
            .unwrap_or_default(),
    );
    context.is_valid().then_some(context)
}
