//! Locates the eBPF toolchain, the Python environment and the test model for the other commands. The code for the eBPF
//! toolchain is shared with the build script of ossc-agent. `setup` installs them.

#[path = "../../ossc-agent/crates/bpf/build/toolchain.rs"]
mod ebpf;
#[path = "../../ossc-agent/crates/bpf/build/object.rs"]
pub(crate) mod object;

pub(crate) use ebpf::Toolchain;

use std::path::PathBuf;

use anyhow::{Result, ensure};

/// Directory for everything that `setup` can install again.
pub fn cache_dir() -> PathBuf {
    ebpf::cache_dir()
}

/// Directory of the tools that `setup` installs.
pub fn tools_dir() -> PathBuf {
    ebpf::tools_dir()
}

/// Directory of the Python environment for the tests and the demo.
pub(crate) fn venv() -> PathBuf {
    cache_dir().join("venv")
}

/// GGUF file with GPT-2 for the tests, the benches and the demo.
pub fn test_model() -> PathBuf {
    cache_dir().join("gpt2-q8_0.gguf")
}

/// Interpreter of the Python environment. Fails if `setup` has not created the environment yet.
pub fn venv_python() -> Result<PathBuf> {
    let python = venv().join("bin/python3");
    ensure!(python.is_file(), "{} is missing; run `cargo xtask setup`", python.display());
    Ok(python)
}
