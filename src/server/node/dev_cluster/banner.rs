//! The banner of `mainstem dev --nodes N`, with example commands.

use std::fmt::Write as _;
use std::path::Path;

use super::Member;
use crate::build_info;
use crate::config::{Effective, ServerArgs};
use crate::ports::console_url;

/// Returns the URL of a node's web console, or `None` if the console is disabled.
pub(super) fn console(args: &ServerArgs, member: &Member) -> Option<String> {
    let config = Effective::load(args, &|name| std::env::var(name).ok(), &[])
        .ok()?
        .config;
    let url = console_url(member.ports.as_ref()?.client, config.tls.cert.is_some());
    config.console.enabled.then_some(url)
}

/// Returns a new line with the addresses for NATS clients and another for Kafka clients, if there are any.
pub(super) fn listener_lines<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let (mut nats, mut kafka) = (Vec::new(), Vec::new());
    for ports in members.into_iter().filter_map(|member| member.ports.as_ref()) {
        nats.extend(ports.nats.map(|address| format!("nats://{address}")));
        kafka.extend(ports.kafka.map(|address| address.to_string()));
    }
    let mut lines = String::new();
    for (protocol, addresses) in [("NATS", nats), ("Kafka", kafka)] {
        if !addresses.is_empty() {
            lines += &format!("\n  {protocol:10}{}", addresses.join(","));
        }
    }
    lines
}

/// Returns the banner that is printed when the cluster is ready.
pub(super) fn banner(args: &ServerArgs, members: &[Member], dir: &Path, kept: bool) -> String {
    let mut text = format!(
        "Mainstem {}: a cluster of {} nodes is ready.\n\n",
        build_info::version(),
        members.len()
    );
    let mut servers = Vec::new();
    let mut victim = 0;
    for member in members {
        if let Some(ports) = &member.ports {
            // Writing to a string cannot fail.
            let _ = writeln!(
                text,
                "  {}   clients {}   status http://{}/v1/status   process {}   log {}",
                member.name,
                ports.client,
                ports.monitor,
                ports.pid,
                member.log.display()
            );
            servers.push(ports.client.to_string());
            victim = ports.pid;
        }
    }
    if let Some(url) = members.first().and_then(|first| console(args, first)) {
        let _ = write!(text, "\n  console   {url}");
    }
    text += &listener_lines(members);
    let kept = if kept { "" } else { " (removed on exit)" };
    let servers = servers.join(",");
    let replicas = members.len().min(3);
    let last = members.last().map_or_else(String::new, |member| {
        format!("{} (its data is in {})", member.name, member.dir.display())
    });
    let _ = write!(
        text,
        "\n  data in {}{kept}\n\nTry these in another terminal:\n\n",
        dir.display()
    );
    let lines = [
        (format!("export MAINSTEM_SERVER={servers}"), String::new()),
        ("mainstem cluster nodes".into(), String::new()),
        (
            format!("mainstem stream create demo --replicas {replicas} --shards 4"),
            String::new(),
        ),
        ("mainstem bench pub --stream demo --subjects 50".into(), String::new()),
        ("mainstem shard ls demo".into(), "n1* leads, n3! is not current".into()),
        (
            "mainstem shard leader step-down demo/0".into(),
            "transfers leadership".into(),
        ),
        ("mainstem cluster events".into(), "in a separate terminal, then:".into()),
        (format!("kill -9 {victim}"), format!("kills {last}")),
        (
            "mainstem cluster health".into(),
            "lists the problems, and exits with 10".into(),
        ),
    ];
    append_examples(&mut text, &lines, 42);
    text.push_str("\nCtrl-C stops all nodes. Acknowledged messages are on disk on a quorum.");
    text
}

/// Appends example commands, each with an optional comment. The comments are aligned at column `width`.
pub(super) fn append_examples(text: &mut String, lines: &[(String, String)], width: usize) {
    for (line, about) in lines {
        // Writing to a string cannot fail.
        let _ = match about.as_str() {
            "" => writeln!(text, "  {line}"),
            about => writeln!(text, "  {line:width$}  # {about}"),
        };
    }
}
