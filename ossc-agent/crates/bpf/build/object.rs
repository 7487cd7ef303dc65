//! Compiles the eBPF programs, and tells whether their precompiled object file is up to date.
//!
//! The repository contains the compiled programs, so that an ordinary build needs no eBPF toolchain. A *record* beside
//! the object file holds a hash of the sources from which the file was compiled.
//!
//! Two programs include this module, as they do `toolchain.rs`. `ossc-agent/crates/bpf/build.rs` uses the precompiled
//! file if the hash still matches. `cargo xtask` writes the file and its record, and checks that the sources really
//! compile to that file.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::Toolchain;

/// The files and folders from which the object file is compiled, relative to the workspace.
pub(crate) const INPUTS: [&str; 6] = [
    "ossc-ebpf/src",
    "ossc-ebpf/Cargo.toml",
    "ossc-common/src",
    "ossc-common/Cargo.toml",
    "ossc-agent/crates/bpf/build/toolchain.rs",
    LOCK_FILE,
];
/// The lock file. Only its `aya` packages are hashed, because their code is in the object file. Otherwise every new
/// dependency of the workspace would change the hash.
const LOCK_FILE: &str = "Cargo.lock";
/// The text that follows `[[package]]` in the lock file if the package's name begins with `aya`.
const AYA_PACKAGE: &str = "\nname = \"aya";

/// The environment variable that names an object file to use instead of the precompiled file.
pub(crate) const GIVEN: &str = "OSSC_EBPF";

/// The path of the precompiled object file.
pub(crate) const OBJECT: &str = "ossc-ebpf/compiled/ossc-ebpf.o";
/// The path of the record, which says from which sources and with which compiler the object file was made.
pub(crate) const RECORD: &str = "ossc-ebpf/compiled/made-from.txt";

/// The contents of the record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// Hash of the sources.
    pub(crate) sources: String,
    /// Versions of the compiler and the linker. Other versions may produce different code from the same sources.
    pub(crate) compiler: String,
}

impl Origin {
    /// Reads the record of the precompiled object file. A missing line gives an empty value.
    pub(crate) fn recorded(workspace: &Path) -> io::Result<Self> {
        let text = fs::read_to_string(workspace.join(RECORD))?;
        let value = |name| text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        let (sources, compiler) = (value("sources: "), value("compiler: "));
        Ok(Self { sources: sources.trim().to_owned(), compiler: compiler.trim().to_owned() })
    }

    /// Formats the record as the contents of its file.
    pub(crate) fn text(&self) -> String {
        let Self { sources, compiler } = self;
        format!("`cargo xtask ebpf` made ossc-ebpf.o from these.\nsources: {sources}\ncompiler: {compiler}\n")
    }
}

/// Whether the precompiled object file exists, and was made from the current sources.
pub(crate) fn is_current(workspace: &Path) -> io::Result<bool> {
    match Origin::recorded(workspace) {
        Ok(origin) if workspace.join(OBJECT).is_file() => Ok(origin.sources == sources(workspace)?),
        _ => Ok(false),
    }
}

/// Returns a hash of all inputs.
///
/// The hash is the same in every checkout, because it ignores line endings, file modes and the backup files of editors.
pub(crate) fn sources(workspace: &Path) -> io::Result<String> {
    let mut files = Vec::new();
    for input in INPUTS {
        list(workspace, input, &mut files)?;
    }
    files.sort();
    let mut hash = FNV_OFFSET;
    for name in files {
        let text = fs::read_to_string(workspace.join(&name))?.replace('\r', "");
        let aya_packages =
            || text.split("[[package]]").filter(|package| package.starts_with(AYA_PACKAGE)).collect();
        let text = if name == LOCK_FILE { aya_packages() } else { text };
        // A zero byte ends each name and each text, so that moving bytes from one to the other changes the hash.
        for byte in name.bytes().chain([0]).chain(text.bytes()).chain([0]) {
            hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
        }
    }
    Ok(format!("{hash:016x}"))
}

/// The parameters of the 64-bit hash FNV-1a. The standard library has no hash that is stable across Rust versions.
const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// Adds `path` to `files`. If `path` is a folder, adds the Rust files below it instead.
fn list(workspace: &Path, path: &str, files: &mut Vec<String>) -> io::Result<()> {
    if !workspace.join(path).is_dir() {
        files.push(path.to_owned());
        return Ok(());
    }
    for entry in fs::read_dir(workspace.join(path))? {
        let entry = entry?;
        let name = format!("{path}/{}", entry.file_name().to_string_lossy());
        if entry.path().is_dir() || name.ends_with(".rs") {
            list(workspace, &name, files)?;
        }
    }
    Ok(())
}

/// Compiles the eBPF programs in `target_dir`, and returns the path of the new object file.
pub(crate) fn compile(toolchain: &Toolchain, workspace: &Path, target_dir: &Path) -> Result<PathBuf, String> {
    let mut command = toolchain.cargo("build");
    command.arg("--release").arg("--target-dir").arg(target_dir).current_dir(workspace);
    let status = command.status().map_err(|error| format!("cannot run cargo for ossc-ebpf: {error}"))?;
    if status.success() {
        Ok(Toolchain::objects(target_dir).join("ossc-ebpf"))
    } else {
        Err(format!(
            "ossc-ebpf does not compile with {}: {status}; its errors are above",
            toolchain.version()
        ))
    }
}
