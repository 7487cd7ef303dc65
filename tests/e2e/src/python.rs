//! Finds the Python interpreter with the client libraries, and a small real model.
//!
//! Everything that runs Python programs uses this interpreter. If it or the model is missing, the test fails with a
//! message that says how to install them. No test is skipped.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::user;

/// Environment variable with the path of the interpreter.
pub const VARIABLE: &str = "OSSC_TEST_PYTHON";
/// Environment variable with the path of the model.
const MODEL_VARIABLE: &str = "OSSC_TEST_MODEL";

/// The interpreter, from [`VARIABLE`].
pub fn interpreter() -> anyhow::Result<OsString> {
    path(VARIABLE, "a Python with safetensors and numpy")
}

/// The interpreter as a command of the ordinary user, for programs that read a model.
pub fn reader() -> anyhow::Result<Command> {
    user::command_with(interpreter()?, &directories())
}

/// The directories that the tests' Python programs need: the virtual environment, its base installation, and the
/// scripts in this repository.
#[must_use]
pub fn directories() -> Vec<PathBuf> {
    let interpreter = std::env::var_os(VARIABLE).map(PathBuf::from);
    let installed = interpreter.as_ref().and_then(|path| path.canonicalize().ok());

    // The interpreter is PREFIX/bin/python3.
    let prefixes =
        [interpreter, installed].into_iter().filter_map(|path| Some(path?.parent()?.parent()?.to_owned()));
    let scripts = ["tests", "../../xtask/demo"].map(|path| Path::new(env!("CARGO_MANIFEST_DIR")).join(path));

    prefixes.chain(scripts).chain([hub_clients()]).collect()
}

/// The directory with more Hugging Face clients, which `cargo xtask setup` installs beside the virtual environment.
#[must_use]
pub fn hub_clients() -> PathBuf {
    let interpreter = PathBuf::from(std::env::var_os(VARIABLE).unwrap_or_default());
    interpreter.ancestors().nth(3).unwrap_or(Path::new("/")).join("tools/hub-clients")
}

/// GGUF file that llama.cpp can run.
pub fn model() -> anyhow::Result<OsString> {
    path(MODEL_VARIABLE, "a GGUF file with GPT-2")
}

fn path(variable: &str, content: &str) -> anyhow::Result<OsString> {
    std::env::var_os(variable).with_context(|| {
        format!(
            "{variable} is not set: it is the path of {content}, which `cargo xtask setup` installs; `cargo xtask \
             test` sets it"
        )
    })
}
