//! Programs that run in an emulated machine.
//!
//! A machine of this machine's architecture uses the root file system of this machine. For any other architecture, Debian
//! packages are unpacked into the project's cache folder, and the agent is compiled for it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::archive::Archive;
use crate::arch::{Arch, HOST};
use crate::{build, cmd, setup, toolchain};

/// Debian release whose programs are used. Its Python has the version below.
const RELEASE: &str = "debian bookworm";
const PYTHON: &str = "3.11";
/// What the checks and the unit tests run, and the libraries of the Python packages.
const PACKAGES: [&str; 15] = [
    "btrfs-progs",
    "busybox-static",
    "coreutils",
    "dash",
    "e2fsprogs",
    "findutils",
    "grep",
    "iproute2",
    "libc-bin",
    "libstdc++6",
    "mount",
    "python3",
    "tar",
    "util-linux",
    "xfsprogs",
];
/// Python packages of the checks, from the list of the demo.
const PYTHON_PACKAGES: [&str; 2] = ["numpy", "safetensors"];
/// Mount points and other folders that no package contains.
const FOLDERS: [&str; 8] = ["dev", "etc/ssl/certs", "proc", "root", "run", "sys", "tmp", "var/tmp"];
/// File in a root file system with the names of its packages.
const INSTALLED: &str = "packages";
/// Folder of the compiled programs in a root file system for another architecture.
const COMPILED: &str = "opt/ossc";

/// Programs for one architecture. All paths but `root` are those in the machine.
#[derive(Debug, Clone)]
pub(super) struct Programs {
    /// Folder with the root file system.
    pub(super) root: PathBuf,
    pub(super) agent: PathBuf,
    /// The end-to-end tests.
    pub(super) tests: PathBuf,
    pub(super) python: PathBuf,
}

impl Programs {
    /// Compiles the programs, and downloads the others if they are missing. Another architecture gets the agent of the packages,
    /// because an emulated processor takes minutes longer for an unoptimised one.
    pub(super) fn of(arch: Arch, agent: &Path) -> Result<Self> {
        let root = prepare(arch)?;
        let mut command = cmd::cargo(&["test", "--no-run", "--test=main"]);
        link_statically(arch, &mut command);
        let built = build_programs(command.args(build::WORKSPACE_PACKAGES))?;
        let tests = built
            .iter()
            .find(|path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"main-")));
        let tests = tests.context("cargo has not built the end-to-end tests")?.clone();
        if arch == HOST {
            let agent = agent.canonicalize().with_context(|| format!("no agent at {}", agent.display()))?;
            return Ok(Self { root, agent, tests, python: toolchain::venv_python()? });
        }
        // The tests know this program by its path.
        let reader = build::portable_folder(&cmd::root(), arch).join("debug/ossc-reader");
        let copy = root.join(reader.strip_prefix("/")?);
        fs::create_dir_all(copy.with_file_name(""))?;
        fs::copy(&reader, copy).with_context(|| format!("cannot copy {}", reader.display()))?;
        let installed = install(&root, &[build::portable(&cmd::root(), arch)?, tests])?;
        let [agent, tests] = &installed[..] else { bail!("not two programs") };
        Ok(Self { agent: agent.clone(), tests: tests.clone(), python: "/usr/bin/python3".into(), root })
    }
}

/// Runs this command of cargo, and returns the programs that it has built.
pub(super) fn build_programs(cargo: &mut Command) -> Result<Vec<PathBuf>> {
    let messages = cmd::output(cargo.arg("--message-format=json-render-diagnostics"))?;
    let program = |line: &str| {
        let message: Value = serde_json::from_str(line).ok()?;
        Some(PathBuf::from(message["executable"].as_str()?))
    };
    Ok(messages.lines().filter_map(program).collect())
}

/// Selects this architecture. Programs for another one are linked with the C library, because the root file system has only
/// that of a Debian release.
pub(super) fn link_statically(arch: Arch, cargo: &mut Command) {
    if arch != HOST {
        arch.select(cargo);
        cargo.env("CARGO_ENCODED_RUSTFLAGS", "-Ctarget-feature=+crt-static");
    }
}

/// Installs the compilers and the root file system for machines of this architecture. Returns the folder of the latter.
pub(super) fn prepare(arch: Arch) -> Result<PathBuf> {
    if arch == HOST {
        return Ok("/".into());
    }
    setup::cross_compiler(arch)?;
    let root = toolchain::cache_dir().join(format!("{}-root", arch.debian));
    if fs::read_to_string(root.join(INSTALLED)).is_ok_and(|installed| installed == PACKAGES.join(" ")) {
        return Ok(root);
    }
    println!("setup: downloading Debian's programs for {} into {}", arch.debian, root.display());
    if root.exists() {
        fs::remove_dir_all(&root).with_context(|| format!("cannot remove {}", root.display()))?;
    }
    unpack(arch, &root).map(|()| root)
}

/// Copies compiled programs into a root file system, and returns their paths there. That of this machine has them already.
pub(super) fn install(root: &Path, programs: &[PathBuf]) -> Result<Vec<PathBuf>> {
    if is_shared(root) {
        return Ok(programs.to_vec());
    }
    let folder = root.join(COMPILED);
    // It may have those of an earlier build.
    fs::remove_dir_all(&folder).ok();
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let copy = |program: &PathBuf| {
        let name = program.file_name().unwrap_or_default();
        fs::copy(program, folder.join(name)).with_context(|| format!("cannot copy {}", program.display()))?;
        Ok(Path::new("/").join(COMPILED).join(name))
    };
    programs.iter().map(copy).collect()
}

/// Whether this root file system is that of this machine, which shares it with an emulated one.
pub(super) fn is_shared(root: &Path) -> bool {
    root == Path::new("/")
}

/// The static busybox of a root file system, for the initramfs.
pub(super) fn busybox(root: &Path) -> Result<PathBuf> {
    let own = || cmd::find("busybox").context("busybox is not installed");
    if is_shared(root) { own() } else { Ok(root.join("bin/busybox")) }
}

fn unpack(arch: Arch, root: &Path) -> Result<()> {
    let cache = toolchain::cache_dir();
    let scratch = tempfile::tempdir_in(&cache)
        .with_context(|| format!("cannot create a folder in {}", cache.display()))?;
    let folder = scratch.path().join("root");
    for name in FOLDERS {
        fs::create_dir_all(folder.join(name))?;
    }
    Archive::open(RELEASE, arch)?.unpack_all(&PACKAGES, &folder)?;
    setup::wheels_for(arch, PYTHON, &PYTHON_PACKAGES, &folder.join("usr/lib/python3/dist-packages"))?;
    // Only the installation of a package makes this file. A registry is asked over https first.
    let authorities = "etc/ssl/certs/ca-certificates.crt";
    fs::copy(Path::new("/").join(authorities), folder.join(authorities)).context(authorities)?;
    fs::write(folder.join(INSTALLED), PACKAGES.join(" "))?;
    fs::rename(&folder, root).with_context(|| format!("cannot create {}", root.display()))
}
