//! Compiles the public protocol with protox, so that no protoc needs to be installed.

use std::path::Path;

/// Released programs build and match the types of these files exhaustively, so those types cannot grow. The types of all
/// other files are `#[non_exhaustive]`.
const EXHAUSTIVE_FILES: &[&str] = &[
    "types",
    "quarantine",
    "publish",
    "read",
    "consumer",
    "admin",
    "backup",
    "cluster",
    "gateway",
    "region",
    "access",
    "upgrade",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The repository keeps the files at its root, and a packaged crate contains a copy. Try the root first, because the
    // `proto` symlink is checked out as a plain file on Windows.
    let proto = ["../../proto", "proto"].map(Path::new);
    let proto = proto.iter().find(|dir| dir.join("mainstem/v1/types.proto").is_file());
    let proto = proto.ok_or("cannot find the .proto files")?;
    println!("cargo:rerun-if-changed={}", proto.join("mainstem/v1").display());
    let mut files = Vec::new();
    for entry in std::fs::read_dir(proto.join("mainstem/v1"))? {
        files.push(Path::new("mainstem/v1").join(entry?.file_name()));
    }
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    let public = protox::compile(files, [proto])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    // The server serves this descriptor through gRPC reflection, and a test compares it with the golden descriptor.
    std::fs::write(out.join("mainstem.v1.bin"), prost::Message::encode_to_vec(&public))?;
    let mut builder = tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .codec_path("crate::wire::codec::ProtobufCodec");
    for file in &public.file {
        if EXHAUSTIVE_FILES
            .iter()
            .any(|name| file.name() == format!("mainstem/v1/{name}.proto"))
        {
            continue;
        }
        let messages = file.message_type.iter().map(|message| message.name());
        for name in messages.chain(file.enum_type.iter().map(|enumeration| enumeration.name())) {
            builder = builder.type_attribute(format!(".{}.{name}", file.package()), "#[non_exhaustive]");
        }
    }
    builder.compile_fds(public)?;
    Ok(())
}
