//! Stream edits that delete messages, and settings that cannot be changed.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{FromRawFd as _, OwnedFd};
use std::time::Duration;

use super::Cli;
use crate::harness::{Node, Options};

/// Opens a pseudo-terminal, and returns the user's end and the command's end.
#[allow(unsafe_code)]
fn terminal() -> (File, File) {
    let (mut user, mut command) = (0, 0);
    let none = std::ptr::null_mut();
    // SAFETY: both pointers are valid, and the other arguments may be null.
    let opened = unsafe { libc::openpty(&raw mut user, &raw mut command, none, none.cast(), none.cast()) };
    assert_eq!(opened, 0, "{}", std::io::Error::last_os_error());
    // SAFETY: the descriptors were just opened and have no other owner.
    let own = |fd| File::from(unsafe { OwnedFd::from_raw_fd(fd) });
    (own(user), own(command))
}

impl Cli<'_> {
    fn stderr_of(&self, line: &str) -> String {
        let out = self.run(&line.split(' ').collect::<Vec<_>>());
        assert!(out.status.success(), "{line}: {out:?}");
        String::from_utf8(out.stderr).unwrap()
    }
}

#[tokio::test]
async fn script_needs_yes_for_limits_that_remove_messages() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.piped(&["pub", "s", "-q"], "x\n".repeat(1_000).as_bytes());
    assert_eq!(cli.stderr_of("stream edit s --max-messages 1000 --max-age 7days"), "");
    assert_eq!(
        cli.stderr_of("stream edit s --max-messages 5 --discard new"),
        "",
        "existing messages are kept"
    );
    let stderr = cli.error(2, "stream edit s --discard old");
    assert!(
        stderr.contains("The new limits remove about 995 of 1,000 messages from stream s"),
        "{stderr}"
    );

    for name in ["bytes", "silent", "old"] {
        cli.ok(&["stream", "create", name]);
        cli.piped(&["pub", name, "-q"], "x\n".repeat(100).as_bytes());
    }
    let stderr = cli.error(2, "stream edit bytes --max-bytes 100");
    assert!(stderr.contains("of 100 messages from stream bytes"), "{stderr}");
    assert_eq!(cli.text(&["sub", "bytes", "--raw"]).lines().count(), 100);
    assert_eq!(cli.stderr_of("stream edit silent --max-messages 5 --yes"), "");
    tokio::time::sleep(Duration::from_secs(3)).await;
    cli.piped(&["pub", "old", "-q"], b"new");
    let stderr = cli.error(2, "stream edit old --max-age 3s");
    assert!(stderr.contains("about 100 of 101 messages"), "{stderr}");
}

#[tokio::test]
async fn terminal_prompts_before_limits_remove_messages() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.piped(&["pub", "s", "-q"], b"a\nb\nc\n");
    for (answer, code, left) in [("n\n", 1, "no limit"), ("y\n", 0, "2 per shard")] {
        let (mut user, command) = terminal();
        user.write_all(answer.as_bytes()).unwrap();
        let out = cli
            .command(&["stream", "edit", "s", "--max-messages", "2"])
            .stdin(command)
            .output()
            .unwrap();
        let stderr = String::from_utf8(out.stderr).unwrap();
        assert_eq!(out.status.code(), Some(code), "{stderr}");
        assert!(
            stderr.contains("remove about 1 of 3 messages") && stderr.contains("[y/N]"),
            "{stderr}"
        );
        let info = cli.text(&["stream", "info", "s"]);
        let limit = info.lines().find_map(|line| line.strip_prefix("max messages")).unwrap();
        assert_eq!(limit.trim(), left);
        // The terminal echoes the input.
        let mut shown = [0; 1];
        user.read_exact(&mut shown).unwrap();
    }
}

/// Runs the suggested commands verbatim.
#[tokio::test]
async fn suggested_successor_has_all_messages() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&[
        "stream",
        "create",
        "CP",
        "--subjects",
        "CP.>,other.*",
        "--duplicate-window",
        "1ms",
    ]);
    for n in 0..2 {
        cli.piped(
            &["pub", "CP", "--subject", "CP.{n}", "--msg-id", "{n}"],
            "x\n".repeat(20).as_bytes(),
        );
        tokio::time::sleep(Duration::from_millis(100 * (1 - n))).await;
    }
    let messages = |stream: &str| {
        let mut all: Vec<String> = cli
            .text(&["sub", stream, "--jsonl"])
            .lines()
            .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()["subject"].to_string())
            .collect();
        all.sort();
        all
    };
    let before = messages("CP");
    assert_eq!(before.len(), 40, "the IDs have expired");

    let stderr = cli.fails(2, &["stream", "edit", "CP", "--shards", "3"]);
    assert!(stderr.contains("the number of shards is fixed"), "{stderr}");
    let command = stderr.split('`').nth(1).unwrap();
    cli.ok(&Vec::from_iter(command.split(' ').skip(1)));
    assert_eq!(messages("CP-v2"), before);
    cli.ok(&["pub", "other.a", "x"]);
    assert_eq!(messages("CP-v2").len(), 41);

    let stderr = cli.fails(2, &["stream", "edit", "CP-v2", "--retention", "interest"]);
    assert!(stderr.contains("--retention is fixed"), "{stderr}");
}
