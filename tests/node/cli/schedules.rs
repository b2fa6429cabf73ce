//! Scheduled messages and headers on the command line.

use crate::cli::Cli;
use crate::cli::arguments::assert_contains;
use crate::harness::{Node, Options, until};

#[tokio::test]
async fn scheduled_messages_are_marked_and_counted() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create j --allow-schedules");
    cli.stdout("consumer create j w");
    cli.stdout("consumer create j other --filter j.other");
    cli.stdout("pub j late --at 2999-02-01T00:00:00Z");
    cli.stdout("pub j early --at 2999-01-01T00:00:00Z");
    for line in ["sub j", "stream view j"] {
        assert_contains(&cli.stdout(line), "[scheduled for 2999-01-01T00:00:00Z] early");
    }
    let summary = "2, the next one for 2999-01-01T00:00:00Z";
    assert_contains(&cli.stdout("stream info j"), summary);
    for line in ["consumer ls j", "consumer info j w", "consume j w"] {
        assert_contains(&cli.stderr(line), summary);
    }
    assert!(!cli.stderr("consume j other").contains("scheduled"));
    cli.stdout("stream delete-message j 2 -y");
    let info = cli.json(&["stream", "info", "j", "--format", "json"]);
    assert_eq!(info["scheduled"]["messages"], 1);
}

#[tokio::test]
async fn headers_and_delete_markers_are_shown() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s --allow-ttl --delete-marker-ttl 1h");
    cli.stdout("consumer create s w");
    cli.stdout("pub s hello -H source:tour");
    for line in ["sub s", "stream view s", "consume s w"] {
        assert_contains(&cli.stdout(line), "[source: tour] hello");
    }
    cli.stdout("pub s brief --subject s.brief --ttl 100ms");
    until("the marker is shown", async || {
        cli.stdout("sub s").contains("[delete marker: expired]")
    })
    .await;
}

#[tokio::test]
async fn an_interval_can_have_a_start_time() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create j --allow-schedules");
    cli.stdout("pub j daily --subject j.daily --target j.run --every 24h --at 09:00+01:00");
    assert_contains(&cli.stdout("sub j"), "T08:00:00Z, then every 1day, as j.run] daily");
    cli.stdout("pub j tick --subject j.clock --target j.tick --every 1s --at 2020-01-01T00:00:00Z");
    until("the message is repeated", async || {
        cli.stdout("sub j --raw --filter j.tick").lines().count() >= 2
    })
    .await;
}

#[tokio::test]
async fn a_schedule_is_never_replaced_silently() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create j --allow-schedules");
    for line in [
        "pub j anna --delay 1h --target j.mail",
        "pub j anna --delay 1h --target j.mail --atomic",
        "pub j anna --delay 1h -H Mainstem-Schedule-Target:j.mail",
        r#"pub j {"payload":"anna"} --jsonl --delay 1h --target j.mail"#,
    ] {
        assert_contains(&cli.error(2, line), "names the schedule");
    }
    let options = "--delay 1h --target j.mail -q --subject j.t{n}";
    assert_eq!(cli.stderr(&format!("pub j anna {options}")), "");
    assert_contains(
        &cli.stderr(&format!("pub j bert {options}")),
        "replaced the schedule j.t1",
    );
    let notice = cli.stderr_with_input(&format!("pub j {options}"), b"carl\ndora\n");
    assert_eq!(notice, "record 1 replaces the schedule j.t1\n");
    assert_eq!(cli.stdout("sub j --raw"), "carl\ndora\n");
}
