//! Generates the internal protocol messages with protox, so that `protoc` need not be installed. The protocol crate generates
//! the public ones.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    if std::env::var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Err("the Mainstem server and command line support Linux only".into());
    }
    println!("cargo:rerun-if-changed=../../proto");
    let mut files = Vec::new();
    for entry in std::fs::read_dir("../../proto/mainstem/internal/v1")? {
        let name = entry?
            .file_name()
            .into_string()
            .map_err(|n| format!("{n:?} is not valid UTF-8"))?;
        if name.ends_with(".proto") {
            files.push(format!("mainstem/internal/v1/{name}"));
        }
    }
    files.sort();
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .type_attribute(".mainstem.internal.v1.KafkaPartition", "#[derive(PartialOrd, Ord)]")
        .extern_path(".mainstem.v1", "::mainstem_protocol::wire::v1")
        .compile_fds(protox::compile(files, ["../../proto"])?)?;
    Ok(())
}
