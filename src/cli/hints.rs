//! Equivalents for the commands and flags of other tools, such as those of NATS and Kafka.

/// Each row has the Mainstem command that it applies to, the unsupported flags or subcommands, and the hint.
/// A hint about a flag also applies to the command's subcommands.
const EQUIVALENTS: &[(&str, &[&str], &str)] = &[
    (
        "",
        &["--defaults"],
        "commands never prompt for settings; omit --defaults",
    ),
    (
        "",
        &["--storage"],
        "all data is stored on disk, and there is no memory storage; omit --storage",
    ),
    (
        "",
        &["--creds", "--user", "--password", "--token", "--nkey", "--api-key"],
        "authenticate with an API key (--key-file FILE or MAINSTEM_KEY), a token (--token-file FILE), or a certificate \
         (--tls-cert and --tls-key)",
    ),
    ("", &["whoami"], "use `mainstem user whoami`"),
    (
        "",
        &["auth"],
        "use `mainstem user`, `mainstem grant` and `mainstem access`",
    ),
    (
        "",
        &["--tlsca", "--tlscert", "--tlskey"],
        "use --tls-ca, --tls-cert and --tls-key",
    ),
    (
        "",
        &["request", "req", "reply"],
        "request-reply needs a NATS client, such as `nats request`, and a node with --nats-listen",
    ),
    (
        "",
        &["object", "obj"],
        "the object store needs a NATS client, such as `nats object`; `mainstem kv` stores values of up to 4 MiB",
    ),
    (
        "",
        &["account"],
        "`mainstem info --limits` shows the limits; --namespace, `mainstem grant` and `mainstem quota` separate tenants",
    ),
    ("", &["events"], "use `mainstem cluster events`"),
    (
        "",
        &["status", "health"],
        "use `mainstem cluster health` or `mainstem cluster info`",
    ),
    (
        "",
        &["tail", "read"],
        "use `mainstem sub STREAM --from last-10 --follow`",
    ),
    ("", &["produce", "send"], "use `mainstem pub SUBJECT MESSAGE`"),
    ("", &["topic", "topics"], "a topic is a stream; use `mainstem stream`"),
    (
        "",
        &["queue"],
        "use `mainstem stream create NAME --retention work-queue`, `mainstem consumer create` and `mainstem consume`",
    ),
    (
        "",
        &["login"],
        "`mainstem context add NAME --server HOST:PORT --key-file FILE --use` saves an address and a key",
    ),
    (
        "",
        &["group", "groups", "--group"],
        "workers share a consumer: use `mainstem consumer create STREAM NAME`, then `mainstem consume STREAM NAME`",
    ),
    ("sub", &["-o", "--output"], "use --jsonl or --raw"),
    ("consume", &["-o", "--output"], "use --jsonl or --raw"),
    (
        "",
        &["-o", "--output"],
        "commands that print a report accept `--format json`",
    ),
    (
        "consumer",
        &["lag"],
        "`mainstem consumer ls STREAM` shows the backlog of each consumer",
    ),
    ("stream", &["--partitions"], "a partition is a shard; use --shards"),
    (
        "cluster",
        &["status"],
        "use `mainstem cluster health` or `mainstem cluster info`",
    ),
    (
        "stream",
        &["--mirror"],
        "`mainstem mirror create` mirrors a stream of another cluster; --source copies a local one",
    ),
    ("stream", &["--ack"], "every publish is acknowledged; omit --ack"),
    (
        "stream",
        &["--allow-direct"],
        "`mainstem stream get` works for every stream; omit --allow-direct",
    ),
    ("stream", &["--tag", "--tags"], "use `--placement tag:KEY=VALUE`"),
    (
        "stream ls",
        &["--names"],
        "use `mainstem stream ls --json | jq -r '.[].name'`",
    ),
    ("stream", &["state"], "use `mainstem stream info`"),
    ("stream", &["find"], "use `mainstem stream ls`"),
    (
        "stream",
        &["cluster"],
        "use `mainstem shard leader step-down` or `mainstem shard move`",
    ),
    (
        "stream",
        &["backup", "restore", "copy", "cp"],
        "`mainstem sub STREAM --jsonl` exports the messages, and `mainstem pub STREAM --jsonl` imports them",
    ),
    (
        "consumer",
        &["next"],
        "`mainstem consume STREAM CONSUMER --count 1 --ack` gets and acknowledges the next message",
    ),
    (
        "consumer",
        &["sub"],
        "use `mainstem consume STREAM CONSUMER --follow --ack`",
    ),
    ("consumer", &["update"], "use `mainstem consumer edit`"),
    (
        "consumer",
        &["--target", "--deliver-group", "--push", "--heartbeat", "--flow-control"],
        "there are no push consumers; workers share a consumer with `mainstem consume STREAM CONSUMER --follow`",
    ),
    (
        "consumer",
        &["--ephemeral", "--inactive-threshold"],
        "`--inactive DURATION` removes a consumer that is not in use",
    ),
    (
        "sub",
        &["--last-per-subject"],
        "use `mainstem consumer create STREAM NAME --from last-per-subject`, or `mainstem stream get STREAM \
         --last-by-subject SUBJECT`",
    ),
    (
        "sub",
        &["--stream"],
        "the stream is the first argument: `mainstem sub STREAM --filter SUBJECT`",
    ),
    (
        "sub",
        &["--queue", "--durable", "--ack"],
        "create a consumer with `mainstem consumer create`, and read it with `mainstem consume`",
    ),
    (
        "sub",
        &["--headers-only"],
        "use `--jsonl | jq .headers`, or a consumer with --headers-only",
    ),
    (
        "pub",
        &["--count"],
        "`yes MESSAGE | head -n N | mainstem pub STREAM` publishes a message N times; `mainstem bench pub` generates load",
    ),
    (
        "pub",
        &["--jetstream", "-J"],
        "every publish is stored and acknowledged; omit this flag",
    ),
    (
        "pub",
        &["--force-stdin"],
        "without MESSAGE, the standard input is read; --delimiter '' makes it one message",
    ),
    (
        "pub",
        &["--cron", "--schedule", "--schedule-cron"],
        "there are no cron expressions; `--every 24h --at 09:00Z` repeats a message daily at 09:00 UTC",
    ),
];

/// The advice for an unknown flag or subcommand of the command at `path`, such as `["stream", "create"]`.
pub(super) fn advice(path: &[&str], unknown: &str) -> Option<&'static str> {
    let found = EQUIVALENTS.iter().find(|(command, words, _)| {
        let command: Vec<_> = command.split_whitespace().collect();
        let applies = if unknown.starts_with('-') {
            path.starts_with(&command)
        } else {
            path == command
        };
        applies && words.contains(&unknown)
    });
    found.map(|(_, _, advice)| *advice)
}
