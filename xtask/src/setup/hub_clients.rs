//! Installs further clients of Hugging Face, and the server of Xet.
//!
//! Each client has a folder in `hub-clients` of the tools, which a test puts into `PYTHONPATH`.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use super::{tools_dir, wheels};
use crate::cmd;

/// The oldest client in use, the last one for transformers 4, and the downloader that clients use if it is installed.
const CLIENTS: [(&str, &str); 3] =
    [("0.23", "huggingface-hub==0.23.5"), ("0.36", "huggingface-hub==0.36.2"), ("xet", "hf-xet==1.8.2")];

pub(super) fn install() -> Result<()> {
    CLIENTS.iter().try_for_each(|(folder, pin)| wheels(&format!("hub-clients/{folder}"), &[pin]).map(drop))
}

/// The folder with hf_xet.
pub fn hf_xet() -> PathBuf {
    tools_dir().join("hub-clients/xet")
}

/// Installs the server from crates.io, if it is missing. It only copies bytes for a download, so it is not optimised.
pub(crate) fn xet_server() -> Result<PathBuf> {
    let program = tools_dir().join("bin/local_cas_server");
    if !program.is_file() {
        println!("setup: compiling Xet's server into {} (some minutes)", tools_dir().display());
        let mut cargo = Command::new("cargo");
        cargo.args(["install", "xet-client@1.8.2", "--bin=local_cas_server", "--locked", "--debug"]);
        cargo.args(["--no-default-features", "--features=simulation", "--root"]).arg(tools_dir());
        cmd::run_quietly(cargo.current_dir("/").env_remove("CARGO_TARGET_DIR"))?;
    }
    Ok(program)
}
