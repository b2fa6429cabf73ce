//! Commands in a pseudo-terminal of 80 columns.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{FromRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::Child;

use crate::cli::Cli;
use crate::cli::arguments::{assert_contains, words};
use crate::harness::{Node, Options, until};

const COLUMNS: u16 = 80;

/// A command that runs in the foreground of a terminal of its own.
struct Terminal {
    master: File,
    child: Child,
    screen: Vec<u8>,
}

impl Terminal {
    #[allow(unsafe_code)]
    fn start(cli: &Cli<'_>, args: &[&str]) -> Self {
        let mut size = libc::winsize {
            ws_row: 24,
            ws_col: COLUMNS,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        let (mut master, mut slave) = (0, 0);
        let none = std::ptr::null_mut();
        // SAFETY: the pointers are valid or null, as `openpty` allows.
        let opened = unsafe { libc::openpty(&raw mut master, &raw mut slave, none, none.cast(), &raw mut size) };
        assert_eq!(opened, 0, "{}", std::io::Error::last_os_error());
        // SAFETY: the descriptors were just opened. The clones are closed on exec, unlike the originals.
        let [master, slave] = [master, slave].map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }.try_clone().unwrap());
        let mut command = cli.command(args);
        command.stdin(slave.try_clone().unwrap());
        command.stdout(slave.try_clone().unwrap());
        command.stderr(slave);
        // SAFETY: these calls are async-signal-safe.
        unsafe {
            command.pre_exec(|| {
                // A test run in the background may have inherited an ignored SIGINT.
                libc::signal(libc::SIGINT, libc::SIG_DFL);
                if libc::setsid() == -1 || libc::ioctl(0, libc::TIOCSCTTY, 0) == -1 {
                    return Err(std::io::Error::last_os_error());
                }
                Ok(())
            });
        }
        Terminal {
            master: master.into(),
            child: command.spawn().unwrap(),
            screen: Vec::new(),
        }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.screen).replace('\r', "")
    }

    #[track_caller]
    fn wait_for(&mut self, expected: &str) {
        while !self.text().contains(expected) {
            let mut buffer = [0; 1_024];
            let read = self.master.read(&mut buffer).unwrap_or(0);
            assert!(read > 0, "expected {expected:?} in:\n{}", self.text());
            self.screen.extend(&buffer[..read]);
        }
    }

    fn press(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for the command to exit, and returns its exit code and output.
    fn finish(mut self) -> (Option<i32>, String) {
        let code = self.child.wait().unwrap().code();
        // With the command gone, a non-blocking read returns what is left, even if another test's child holds the slave.
        set_nonblocking(&self.master);
        let _ = self.master.read_to_end(&mut self.screen);
        (code, self.text())
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[allow(unsafe_code)]
fn set_nonblocking(file: &File) {
    use std::os::fd::AsRawFd as _;
    // SAFETY: the descriptor is open.
    assert_eq!(
        unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK) },
        0
    );
}

const CTRL_C: &str = "\x03";

fn create_job(cli: &Cli<'_>) {
    for line in ["stream create s", "consumer create s w --max-deliver 1", "pub s x"] {
        cli.ok(&words(line));
    }
}

#[tokio::test]
async fn ctrl_c_lets_the_command_finish() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    create_job(&cli);
    let job = "echo started; until [ -e go ]; do sleep 0.05; done; echo finished";
    let mut terminal = Terminal::start(&cli, &["consume", "s", "w", "-f", "--exec", job]);
    terminal.wait_for("started");
    terminal.press(CTRL_C);
    terminal.wait_for("waiting for the running command");
    cli.write("go", b"");
    let (code, screen) = terminal.finish();
    assert_eq!(code, Some(0), "{screen}");
    assert_contains(&screen, "finished\n");
    let info = cli.json(&words("consumer info s w --format json"));
    assert_eq!((&info["acknowledged"], &info["dead_letters"]), (&1.into(), &0.into()));
}

#[tokio::test]
async fn a_second_ctrl_c_kills_the_command_and_its_children() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    create_job(&cli);
    let job = "sleep 600 & echo $! > pid; echo started; wait";
    let mut terminal = Terminal::start(&cli, &["consume", "s", "w", "--exec", job]);
    terminal.wait_for("started");
    terminal.press(CTRL_C);
    terminal.wait_for("waiting for the running command");
    terminal.press(CTRL_C);
    terminal.finish();
    let pid = std::fs::read_to_string(node.place().join("pid")).unwrap();
    until("the child of the command has exited", async || {
        // A zombie has an empty command line.
        let command_line = std::fs::read(format!("/proc/{}/cmdline", pid.trim()));
        command_line.unwrap_or_default().is_empty()
    })
    .await;
    assert_eq!(cli.stdout("consume s w --raw"), "x\n");
}

#[tokio::test]
async fn tables_fit_the_terminal_without_splitting_values() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    let long = "a-stream-with-a-name-that-takes-more-than-half-of-the-line";
    cli.stdout("stream create eu-clicks --shards 2");
    cli.stdout("stream create orders --subjects orders.europe.>,orders.america.>,orders.asia.>");
    cli.stdout("consumer create orders billing --filter orders.europe.>,orders.america.>");
    cli.stdout(&format!("pub orders {} --subject orders.europe.1", "x".repeat(70)));
    let address = node.client_addr();
    let check = |line: &str, expected: &[&str]| {
        let (code, screen) = Terminal::start(&cli, &words(line)).finish();
        assert_eq!(code, Some(0), "{screen}");
        let widest = screen.lines().map(|line| line.chars().count()).max().unwrap();
        assert!(widest <= COLUMNS.into(), "{line}:\n{screen}");
        for text in expected {
            assert_contains(&screen, text);
        }
    };
    check("stream ls", &["eu-clicks", "orders.america.>", "messages", "active"]);
    check("stream info orders", &["messages", "1 of 1"]);
    check("stream report", &["eu-clicks", "1 of 1"]);
    check("stream view orders", &["orders.europe.1", " ago"]);
    check("consumer ls orders", &["billing", "backlog", "orders.america.>"]);
    check("consumer info orders billing", &["ack floor"]);
    check("shard ls", &["eu-clicks/1", "quorum"]);
    check("cluster nodes", &[&address, "active"]);
    check("cluster report", &["eu-clicks/1"]);
    check("cluster settings", &["default"]);
    cli.stdout(&format!("stream create {long}"));
    check("stream ls", &[long, "active"]);

    let piped = cli.stdout("stream ls");
    assert_eq!(piped.lines().count(), 4, "{piped}");
    assert_contains(&piped, "created");
}

#[tokio::test]
async fn stored_escape_sequences_do_not_reach_the_terminal() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    cli.stdout("kv create b");
    cli.ok(&["pub", "s", "\x1b[2Jone\ntwo"]);
    cli.ok(&["kv", "put", "b", "k", "\x1b[2Jone\ntwo"]);
    for line in ["stream get s 1", "kv get b k"] {
        let (_, shown) = Terminal::start(&cli, &words(line)).finish();
        assert_contains(&shown, "\\u{1b}[2Jone\ntwo\n");
        assert_eq!(cli.stdout(line), "\x1b[2Jone\ntwo");
    }
}

#[tokio::test]
async fn irreversible_edit_asks_for_confirmation() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    for (answer, is_denied) in [("n\n", false), ("y\n", true)] {
        let mut terminal = Terminal::start(&cli, &words("stream edit s --deny-purge"));
        terminal.wait_for("cannot be undone");
        terminal.press(answer);
        terminal.finish();
        assert_eq!(cli.json(&words("stream info s --format json"))["deny_purge"], is_denied);
    }
    assert_contains(&cli.error(2, "stream edit s --deny-delete"), "--yes");
    cli.stdout("stream edit s --deny-delete --yes");
}

#[tokio::test]
async fn destructive_prompt_names_the_cluster_and_the_loss() {
    let node = Node::start(Options::plain().flag("--cluster-name", "prod")).await;
    let cli = Cli { node: &node };
    create_job(&cli);
    let mut terminal = Terminal::start(&cli, &["stream", "rm", "s"]);
    terminal.wait_for("[y/N]");
    terminal.press("n\n");
    let (code, text) = terminal.finish();
    assert!(
        code == Some(1) && text.contains("cluster prod") && text.contains("1 message"),
        "{text}"
    );
    cli.ok(&words("stream info s"));
}
