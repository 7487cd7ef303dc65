//! Finds the packages for which a Python program had no bytecode.
//!
//! Only extension modules are visible in /proc, so the packages around them are examined. The bytecode of such a package's
//! `__init__.py` is missing, or was written during this start (PEP 3147).

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ossc_sys::procfs;

/// Names a tree that has the bytecode in place of each `__pycache__` (python(1)).
const PREFIX_VARIABLE: &str = "PYTHONPYCACHEPREFIX";

/// The end of the line for these processes, if Python had to compile since `began`.
pub(super) fn advice(processes: &[u32], began: SystemTime) -> Option<String> {
    // A process that sets its title overwrites its environment in /proc.
    let prefix = processes.iter().find_map(|pid| prefix_of(*pid)).or(std::env::var(PREFIX_VARIABLE).ok());
    let has_bytecode = |package: &PathBuf| {
        let folder = match prefix.as_ref().filter(|prefix| !prefix.is_empty()) {
            Some(prefix) => format!("{prefix}{}", package.display()).into(),
            None => package.join("__pycache__"),
        };
        fs::read_dir(folder).into_iter().flatten().flatten().any(|file| {
            file.file_name().to_string_lossy().starts_with("__init__.")
                && file.metadata().and_then(|it| it.modified()).is_ok_and(|time| time < began)
        })
    };
    let libraries = processes.iter().flat_map(|pid| procfs::mapped_paths(*pid));
    let packages: BTreeSet<_> = libraries.filter_map(|library| outermost_package(&library)).collect();
    let compiled = packages.iter().find(|package| !has_bytecode(package))?;
    let (name, folder) = (compiled.file_name()?.display(), compiled.parent()?.display());
    Some(format!("; Python had no bytecode for packages such as {name}: run `python -m compileall {folder}`"))
}

fn prefix_of(pid: u32) -> Option<String> {
    let variables = String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/environ")).ok()?).into_owned();
    variables
        .split('\0')
        .find_map(|it| it.strip_prefix(PREFIX_VARIABLE)?.strip_prefix('=').map(str::to_owned))
}

/// The package that Python has imported for this file, if that is an extension module (PEP 3149). Other libraries are also
/// loaded without an import.
fn outermost_package(library: &Path) -> Option<PathBuf> {
    [".cpython-", ".abi3."].iter().find(|tag| library.to_string_lossy().contains(*tag))?;
    library
        .ancestors()
        .skip(1)
        .filter(|folder| folder.join("__init__.py").exists())
        .last()
        .map(Path::to_owned)
}
