//! Runs the Python examples against a real server. The tests need python3 with venv and a package index for grpcio, and
//! are skipped without them.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use mainstem::client::proto::{Limits, StreamSpec};
use mainstem::client::{Client, Codec, Message};

use crate::harness::{Cluster, Node, Options, skip, until};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/examples/python");

/// Returns a Python interpreter with grpcio. If there is none, prints the reason and returns `None`.
fn python() -> Option<PathBuf> {
    make_python()
        .inspect_err(|why| skip(&format!("no Python with grpcio: {why}")))
        .ok()
}

/// Creates the virtual environment unless it is up to date.
fn make_python() -> Result<PathBuf, String> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/src/python/venv.sh");
    let path = run(Command::new(script).args(["--examples", "python", "-c", "import sys; print(sys.executable)"]))?;
    Ok(path.trim().into())
}

fn run(command: &mut Command) -> Result<String, String> {
    let out = command.output().map_err(|e| format!("{command:?}: {e}"))?;
    if out.status.success() {
        Ok(String::from_utf8_lossy(&out.stdout).into_owned())
    } else {
        Err(format!("{command:?}: {}", String::from_utf8_lossy(&out.stderr)))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_python_example_works() {
    let Some(python) = python() else { return };
    let node = Node::start(Options::plain()).await;
    let stdout = run(Command::new(python)
        .arg(format!("{EXAMPLE}/example.py"))
        .arg(node.client_addr()))
    .unwrap();
    println!("{stdout}");
    assert!(stdout.contains("read 2010 messages back"), "{stdout}");
}

/// The example's session returns every message once with its sequence, even if the stream starts in the middle of a
/// batch or the credit runs out before the tail.
#[tokio::test(flavor = "multi_thread")]
async fn the_python_session_reads_to_the_tail() {
    let Some(python) = python() else { return };
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let spec = StreamSpec {
        name: "s".into(),
        limits: Some(Limits {
            max_messages: Some(15),
            ..Limits::default()
        }),
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    for batch in 0..2 {
        let messages = (1..=10).map(|n| Message::new("s", (10 * batch + n).to_string()));
        client.publish("s", messages.collect(), None).await.unwrap();
    }
    until("the first messages are trimmed", async || {
        client.get_stream("s").await.is_ok_and(|s| s.shards[0].floor == 6)
    })
    .await;
    const PROGRAM: &str = "
import sys, grpc, example
credit = example.read.ReadCredit(messages=int(sys.argv[2]), bytes=1 << 20)
with grpc.insecure_channel(sys.argv[1]) as channel:
    for sequence, message in example.read_session(example.read_rpc.ReadServiceStub(channel), 's', credit):
        print(sequence, message.payload.decode())
";
    let expected: String = (6..=20).map(|n| format!("{n} {n}\n")).collect();
    for credit in ["1000", "4"] {
        let mut program = Command::new(&python);
        program.args(["-c", PROGRAM, &node.client_addr(), credit]);
        assert_eq!(run(program.env("PYTHONPATH", EXAMPLE)).unwrap(), expected, "{credit}");
    }
}

/// Covers every message field and every batch codec.
#[tokio::test(flavor = "multi_thread")]
async fn the_python_session_reads_whole_messages() {
    let Some(python) = python() else { return };
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let spec = StreamSpec {
        name: "s".into(),
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    let whole = |id: &str| {
        Message::new("s", "x".repeat(100))
            .with_key("k")
            .with_message_id(id)
            .with_event_time_us(7)
            .with_header("one", "1")
            .with_header("two", "")
    };
    for (codec, id) in [(Codec::None, "a"), (Codec::Lz4, "b"), (Codec::Zstd, "c")] {
        let publisher = client.publisher("s").codec(codec).open().await.unwrap();
        publisher.publish(&whole(id)).await.unwrap().await.unwrap();
        publisher.close().await.unwrap();
    }
    client
        .publish("s", vec![whole("d"), Message::new("s", "")], None)
        .await
        .unwrap();
    const PROGRAM: &str = "
import sys, grpc, example
with grpc.insecure_channel(sys.argv[1]) as channel:
    reader = example.read_rpc.ReadServiceStub(channel)
    by_batch = example.read_session(reader, 's')
    page = reader.Fetch(example.read.FetchRequest(stream='s'))
    assert by_batch == [(m.sequence, m.message) for m in page.messages], by_batch
    print(*(message.message_id for _, message in by_batch))
";
    let mut program = Command::new(&python);
    program.args(["-c", PROGRAM, &node.client_addr()]);
    assert_eq!(run(program.env("PYTHONPATH", EXAMPLE)).unwrap(), "a b c d \n");
}

/// The documented command for generating the code works in the documented directory.
#[test]
fn documented_codegen_command_works() {
    let Some(python) = python() else { return };
    let page = std::fs::read_to_string(format!("{EXAMPLE}/README.md")).unwrap();
    let line = page.lines().find(|line| line.contains("grpc_tools.protoc")).unwrap();
    let to = tempfile::tempdir().unwrap();
    let line = line.replace("venv/bin/python", python.to_str().unwrap());
    let line = line.replace("_out=.", &format!("_out={}", to.path().display()));
    run(Command::new("sh").args(["-c", &line]).current_dir(EXAMPLE)).unwrap();
    assert!(to.path().join("mainstem/v1/publish_pb2_grpc.py").exists());
}

/// The failover example sees only a delay when the leader and the node that it is connected to are killed.
#[tokio::test(flavor = "multi_thread")]
async fn python_failover_example_survives_node_kills() {
    let Some(python) = python() else { return };
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let admin = Client::connect(&cluster.addresses().join(",")).await.unwrap();
    let spec = StreamSpec {
        name: "rides".into(),
        replicas: 3,
        ..StreamSpec::default()
    };
    admin.create_stream(spec).await.unwrap();
    // The program is given only the first node's address.
    let mut program = Command::new(python)
        .arg(format!("{EXAMPLE}/failover.py"))
        .args([&cluster[0].client_addr(), "rides", "25"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdout = BufReader::new(program.stdout.take().unwrap()).lines();
    let first = stdout.next().unwrap().unwrap();
    assert!(first.contains("publishing to rides"), "{first}");
    let tail = async || admin.get_stream("rides").await.map_or(0, |s| s.shards[0].tail);
    let makes_progress = async || {
        let before = tail().await;
        until("publishing continues", async || tail().await > before + 20).await;
    };
    makes_progress().await;
    let mut leader = None;
    until("a node leads", async || {
        let report = admin.cluster_report(Some("rides"), Vec::new()).await.unwrap();
        leader = report.groups[0].leader_node;
        leader.is_some()
    })
    .await;
    let leader = leader.unwrap() as usize - 1;
    cluster[leader].kill9().await;
    makes_progress().await;
    cluster[leader].restart().await;
    until("all three replicas are back", async || {
        let report = admin.cluster_report(Some("rides"), Vec::new()).await;
        report.is_ok_and(|r| r.groups[0].quorum_have == 3)
    })
    .await;
    // Kill another node.
    let other = usize::from(leader == 0);
    cluster[other].kill9().await;
    makes_progress().await;
    let rest: Vec<String> = stdout.map(|line| line.unwrap()).collect();
    println!("{}", rest.join("\n"));
    assert!(program.wait().unwrap().success(), "{rest:?}");
    assert!(
        rest[0].contains("without an error") && rest[1].contains("each once, in order"),
        "{rest:?}"
    );
}
