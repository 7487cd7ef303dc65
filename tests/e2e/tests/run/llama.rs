//! The llama.cpp of conda-forge, and repositories with tiny models for it.

use std::fs;
use std::process::Command;

use anyhow::Context;
use e2e::origin::{ModelFile, from_store};
use e2e::python;
use e2e::scratch::{Scratch, run};
use oss_server::{Config, Dialect, Object};

use super::conda::{self, PREFIX};
use super::machine::{Machine, WAIT_IN_SHELL};

const PACKAGE: &str = "llama.cpp=9222=cpu*";
/// Name of a model that no repository has at first.
const OTHER_MODEL: &str = "other.gguf";

/// A repository, and the model that llama.cpp takes from it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Row {
    /// Of `-hf`.
    pub(super) argument: &'static str,
    /// The last one is read.
    files: &'static [&'static str],
}

pub(super) static ROWS: [Row; 3] = [
    Row { argument: "org/name", files: &["tiny-Q4_0.gguf", "tiny-Q8_0.gguf"] },
    Row { argument: "org/name", files: &["mtp-tiny-Q4_K_M.gguf", "tiny-Q8_0.gguf", "tiny-Q4_K_M.gguf"] },
    Row { argument: "org/name:q5_0", files: &["tiny-Q4_K_M.gguf", "tiny-Q5_0.gguf"] },
];

/// Installs llama.cpp beside the other tools of the project, unless it is there, and mounts it for this test.
pub(crate) fn install() -> anyhow::Result<()> {
    conda::install("llama-cpp", &[PACKAGE], &[], |_| Ok(()))
}

impl Row {
    /// A machine whose `llama-cli` prints the file that it should read, and the text that it has generated.
    pub(super) fn create(&self) -> anyhow::Result<Machine> {
        let models = Scratch::directory()?;
        let mut write = Command::new(python::interpreter()?);
        write.args(["-c", include_str!("tiny_gguf.py"), OTHER_MODEL]).args(self.files);
        run(write.current_dir(models.path()))?;
        let file = |name: &&str| ModelFile::from_file(name, models.path().join(name));
        let files = self.files.iter().map(file).collect::<anyhow::Result<_>>()?;
        // llama.cpp sends no token of another form than that of huggingface.co.
        let machine = from_store(Dialect::HuggingFace, || {
            Machine::new(Config { public: true, ..Config::default() }, files)
        })?;
        // The files of the repository must outlast `models`.
        for name in self.files {
            machine.put_object(name, Object::bytes(fs::read(models.path().join(name))?));
        }
        fs::copy(models.path().join(OTHER_MODEL), machine.site.scratch_dir().join(OTHER_MODEL))?;
        let options = "--single-turn --prompt abc --predict 40 --temp 0 --ignore-eos --threads 1";
        let read = self.files.last().context("no file")?;
        let script = format!(
            "#!/bin/sh -e\n{WAIT_IN_SHELL}\ntext=$({PREFIX}/bin/llama-cli \"$@\" {options} < /dev/null)\n\
             printf '{read} '; echo \"$text\" | grep -oE '[a-z]{{40,}}'\n"
        );
        machine.install("llama-cli", &script)?;
        Ok(machine)
    }
}

/// A model that generates another text than those of the repository.
pub(super) fn other_model(machine: &Machine) -> anyhow::Result<Object> {
    Ok(Object::bytes(fs::read(machine.site.scratch_dir().join(OTHER_MODEL))?))
}
