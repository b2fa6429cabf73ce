import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.*;

import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.ByteString;
import dev.mainstem.v1.*;
import io.grpc.*;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.StreamObserver;
import java.io.*;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.*;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Supplier;

/** Publishes each input line to the stream "lines", while a worker copies it in upper case to "results". */
public final class Example {
  private static final Set<Status.Code> RETRYABLE = EnumSet.of(Status.Code.UNAVAILABLE,
      Status.Code.RESOURCE_EXHAUSTED, Status.Code.ABORTED, Status.Code.DEADLINE_EXCEEDED, Status.Code.UNKNOWN);

  public static void main(String[] args) throws Exception {
    if (args.length != 4) {
      System.err.println("usage: Example HOST:PORT SERVICE_CONFIG CA_FILE KEY_FILE");
      System.exit(2);
    }
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
      error.printStackTrace();
      System.exit(1);
    });
    Channel channel = connect(args[0], Path.of(args[1]), Path.of(args[2]), Path.of(args[3]));
    declare(channel);
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    new Thread(() -> input.lines().forEach(line -> publish(channel, line))).start();
    while (true) {
      try {
        work(channel);
      } catch (StatusRuntimeException e) {
        pauseOrThrow("Work", e);
      }
    }
  }

  static void pauseOrThrow(String call, StatusRuntimeException error) {
    if (!RETRYABLE.contains(error.getStatus().getCode())) {
      throw error;
    }
    System.err.println("repeating " + call + " after " + error.getMessage());
    LockSupport.parkNanos(SECONDS.toNanos(1));
  }

  static Channel connect(String address, Path serviceConfig, Path ca, Path key) throws IOException {
    // gRPC requires every number in this map to be a Double, which is Gson's default.
    Map<String, ?> config =
        new Gson().fromJson(Files.readString(serviceConfig), new TypeToken<Map<String, ?>>() {}.getType());
    var headers = new Metadata();
    headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER),
        "Bearer " + Files.readString(key).strip());
    var tls = TlsChannelCredentials.newBuilder().trustManager(ca.toFile()).build();
    return Grpc.newChannelBuilder("dns:///" + address, tls)
        .defaultServiceConfig(config)
        .perRpcBufferLimit(16 << 20) // A larger request is not retried.
        .maxInboundMessageSize(16 << 20)
        .keepAliveTime(10, SECONDS)
        .keepAliveTimeout(5, SECONDS)
        .keepAliveWithoutCalls(true)
        .intercept(MetadataUtils.newAttachHeadersInterceptor(headers))
        .build();
  }

  static void declare(Channel channel) {
    var streams = StreamServiceGrpc.newBlockingStub(channel);
    streams.ensureStream(CreateStreamRequest.newBuilder().setSpec(StreamSpec.newBuilder().setName("lines")).build());
    // The window must cover the longest time between a result and the redelivery of its job.
    var results = StreamSpec.newBuilder().setName("results").setDuplicateWindowUs(HOURS.toMicros(24));
    streams.ensureStream(CreateStreamRequest.newBuilder().setSpec(results).build());
    var consumer = ConsumerSpec.newBuilder().setStream("lines").setName("upper");
    ConsumerServiceGrpc.newBlockingStub(channel)
        .createConsumer(CreateConsumerRequest.newBuilder().setSpec(consumer).setEnsure(true).build());
  }

  /** The ID lets the stream skip a message that the channel or this program sends again. */
  static PublishRequest.Builder request(String subject, String id, String text) {
    var message = Message.newBuilder().setSubject(subject).setMessageId(id).setPayload(ByteString.copyFromUtf8(text));
    return PublishRequest.newBuilder().addMessages(message);
  }

  static void publish(Channel channel, String line) {
    var request = request("lines", UUID.randomUUID().toString(), line);
    long began = System.nanoTime();
    while (true) {
      try {
        PublishServiceGrpc.newBlockingStub(channel).publish(request.build());
        System.out.println("published " + line);
        return;
      } catch (StatusRuntimeException e) { // The channel has stopped retrying.
        pauseOrThrow("Publish", e);
        // The channel may retry the next call for another 40 seconds.
        request.setFirstSentUsAgo(NANOSECONDS.toMicros(System.nanoTime() - began) + SECONDS.toMicros(40));
      }
    }
  }

  /** Processes one job at a time, until a call fails. */
  static void work(Channel channel) throws InterruptedException {
    // A request observer is not thread-safe, so the callbacks pass each job or error to this thread.
    var jobs = new LinkedBlockingQueue<Supplier<Job>>();
    var requests = DecodedServiceGrpc.newStub(channel).work(new StreamObserver<Job>() {
      @Override public void onNext(Job job) { jobs.add(() -> job); }
      @Override public void onError(Throwable error) { fail(Status.fromThrowable(error)); }
      @Override public void onCompleted() { fail(Status.UNAVAILABLE); }
      private void fail(Status status) { jobs.add(() -> { throw status.asRuntimeException(); }); }
    });
    try {
      var open = WorkOpen.newBuilder().setStream("lines").setConsumer("upper");
      requests.onNext(WorkRequest.newBuilder().setOpen(open).build());
      while (true) {
        Job job = jobs.take().get();
        StoredMessage line = job.getMessage();
        // A redelivered job has the same ID, so its result is stored only once.
        String id = "lines/upper/" + line.getShard() + "/" + line.getSequence() + "/" + line.getAppendTimeUs() + "/0";
        String result = line.getMessage().getPayload().toStringUtf8().toUpperCase(Locale.ROOT);
        PublishServiceGrpc.newBlockingStub(channel).publish(request("results", id, result).build());
        requests.onNext(WorkRequest.newBuilder().setResult(JobResult.newBuilder().setId(job.getId())).build());
        System.out.println("processed " + result);
      }
    } finally {
      requests.onError(Status.CANCELLED.asException()); // Ends the call, so that an open job is redelivered.
    }
  }
}
