//! Compresses the OpenAPI description, which would otherwise be 1 % of the binary.

use flate2::Compression;
use flate2::write::DeflateEncoder;
use std::fs::File;
use std::path::PathBuf;
use std::{env, io};

const DESCRIPTION: &str = "src/http/openapi.json";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={DESCRIPTION}");

    let out_dir = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    let compressed = File::create(out_dir.join("openapi.deflate"))?;

    let mut encoder = DeflateEncoder::new(compressed, Compression::default());
    io::copy(&mut File::open(DESCRIPTION)?, &mut encoder)?;
    encoder.finish()?;

    Ok(())
}
