//! Compiles the public protocol with protox, so that no protoc needs to be installed.

use std::path::Path;

use prost_build::{Service, ServiceGenerator};

/// Generates the clients and the servers separately, because their codecs differ.
struct Stubs([Box<dyn ServiceGenerator>; 2]);

impl ServiceGenerator for Stubs {
    fn generate(&mut self, service: Service, code: &mut String) {
        for generator in &mut self.0 {
            generator.generate(service.clone(), code);
        }
    }

    fn finalize(&mut self, code: &mut String) {
        self.0.iter_mut().for_each(|generator| generator.finalize(code));
        *code = code.replace("self.inner.unary(", "crate::wire::unary::call(&mut self.inner, ");
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // `proto` is a copy in a packaged crate, and otherwise a symlink to the repository's files. Windows checks the
    // symlink out as a plain file. The copy comes first, because `../../proto` of a vendored crate is the user's.
    let proto = ["proto", "../../proto"].map(Path::new);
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
    let stubs = |codec| tonic_prost_build::configure().codec_path(format!("crate::wire::{codec}"));
    let client = stubs("ProtobufCodec").build_server(false).service_generator();
    let server = stubs("ServerCodec").build_client(false).service_generator();
    prost_build::Config::new()
        .bytes(["."])
        .btree_map(["."])
        .type_attribute(
            ".",
            r#"#[cfg_attr(not(feature = "unstable-exhaustive-types"), non_exhaustive)]"#,
        )
        .service_generator(Box::new(Stubs([client, server])))
        .compile_fds(public)?;
    Ok(())
}
