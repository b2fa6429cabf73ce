//! Generates the messages of release 0.2.0 from the descriptor of its protocol, which never changes.

use prost::Message as _;
use tonic_prost_build::FileDescriptorSet;

/// The types of these files were released as `#[non_exhaustive]`.
const NON_EXHAUSTIVE_FILES: [&str; 7] = [
    "decoded",
    "delivery",
    "integrity",
    "key_value",
    "link_policy",
    "settings",
    "shared_users",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    let released = FileDescriptorSet::decode(&include_bytes!("released/protocol.bin")[..])?;
    let mut builder = tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .codec_path("mainstem_protocol::wire::ProtobufCodec");
    let names = NON_EXHAUSTIVE_FILES.map(|name| format!("mainstem/v1/{name}.proto"));
    for file in released
        .file
        .iter()
        .filter(|file| names.iter().any(|name| name == file.name()))
    {
        let messages = file.message_type.iter().map(|message| message.name());
        for name in messages.chain(file.enum_type.iter().map(|enumeration| enumeration.name())) {
            builder = builder.type_attribute(format!(".{}.{name}", file.package()), "#[non_exhaustive]");
        }
    }
    builder.compile_fds(released)?;
    // As in the protocol crate, all unary methods share one implementation.
    let generated = std::path::Path::new(&std::env::var("OUT_DIR")?).join("mainstem.v1.rs");
    let code = std::fs::read_to_string(&generated)?;
    let call = "mainstem_protocol::wire::unary::call(&mut self.inner, ";
    std::fs::write(generated, code.replace("self.inner.unary(", call))?;
    Ok(())
}
