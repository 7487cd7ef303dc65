//! Finds the tools that compile the eBPF programs in `ossc-ebpf`.
//!
//! The Rust that builds the workspace compiles them, too. It needs two additions:
//! - Its component `rust-src`. The BPF target has no prebuilt `core`, so `core` is built from source.
//! - A bpf-linker that uses the compiler's own LLVM library, because the linker reads the compiler's bitcode.
//!
//! Two programs share this file. The build script `ossc-agent/crates/bpf/build.rs` uses the tools if the precompiled
//! object file in the repository is out of date. `cargo xtask setup` installs missing tools. If the two programs
//! searched differently, the setup could succeed and the build could still fail.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The compilation target: little-endian BPF, which matches the byte order of x86-64 and arm64.
const TARGET: &str = "bpfel-unknown-none";

/// The beginning of the name of rustc's LLVM library, such as `libLLVM.so.23.1-rust-1.100.1-stable`.
const LLVM_LIBRARY: &str = "libLLVM.so.";

/// The optimisation settings for the eBPF programs.
///
/// They override the workspace's release profile, which is tuned for the agent. Other settings produce other
/// instructions, and the BPF verifier of an old kernel may reject those.
const PROFILE: [(&str, &str); 4] = [
    ("CARGO_PROFILE_RELEASE_OPT_LEVEL", "3"),
    ("CARGO_PROFILE_RELEASE_LTO", "thin"),
    ("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "4"),
    ("CARGO_PROFILE_RELEASE_DEBUG", "line-tables-only"),
];

/// The compiler, and the linker that goes with it. Either may lack what `cargo xtask setup` installs.
#[derive(Debug)]
pub(crate) struct Toolchain {
    sysroot: PathBuf,
    /// The compiler's version, as `rustc --version` prints it.
    compiler: String,
    /// The compiler's LLVM library.
    pub(crate) llvm: PathBuf,
}

impl Toolchain {
    /// Returns the toolchain if it is complete. The error says which tool is missing.
    pub(crate) fn find() -> Result<Self, String> {
        let toolchain = Self::of_workspace()?;
        let missing = match (toolchain.has_source(), toolchain.linker().is_file()) {
            (true, true) => return Ok(toolchain),
            (false, _) => "rust-src",
            (true, false) => "bpf-linker",
        };
        Err(format!("the eBPF programs cannot be compiled: {missing} is missing; run `cargo xtask setup`"))
    }

    /// Examines the compiler that builds the workspace.
    pub(crate) fn of_workspace() -> Result<Self, String> {
        let rustc = PathBuf::from(env::var_os("RUSTC").unwrap_or("rustc".into()));
        let ask = |option| output(&rustc, option).ok_or(format!("`{} {option}` failed", rustc.display()));
        let sysroot = PathBuf::from(ask("--print=sysroot")?);
        let compiler = ask("--version")?;

        let libraries = fs::read_dir(sysroot.join("lib")).into_iter().flatten().flatten();
        let mut llvm =
            libraries.filter(|entry| entry.file_name().to_string_lossy().starts_with(LLVM_LIBRARY));
        let llvm = llvm.next().ok_or(format!(
            "the eBPF programs cannot be compiled: {compiler} has no LLVM library of its own; use the Rust of rustup"
        ))?;
        Ok(Self { sysroot, compiler, llvm: llvm.path() })
    }

    pub(crate) fn has_source(&self) -> bool {
        self.sysroot.join("lib/rustlib/src/rust/library/core/Cargo.toml").is_file()
    }

    /// The major version of the compiler's LLVM, such as `23`.
    pub(crate) fn llvm_major(&self) -> String {
        let name = self.llvm.file_name().unwrap_or_default().to_string_lossy();
        name.trim_start_matches(LLVM_LIBRARY).chars().take_while(char::is_ascii_digit).collect()
    }

    /// The folder into which bpf-linker is installed. The library's name has the version of Rust, so each has its own.
    pub(crate) fn linker_root(&self) -> PathBuf {
        tools_dir().join("bpf-linker").join(self.llvm.file_name().unwrap_or_default())
    }

    pub(crate) fn linker(&self) -> PathBuf {
        self.linker_root().join("bin/bpf-linker")
    }

    /// Returns a line with the exact versions of the compiler and the linker.
    pub(crate) fn version(&self) -> String {
        let linker = output(&self.linker(), "--version").unwrap_or_default();
        format!("{}, {}", self.compiler, linker.lines().next().unwrap_or_default())
    }

    /// Builds a cargo command that compiles `ossc-ebpf` for the BPF target. Run the command in the workspace.
    ///
    /// This code usually runs under another cargo, the *outer cargo*, whose environment variables are removed from the
    /// command. The outer `RUSTC`, `RUSTFLAGS` and compiler wrapper are meant for the host's target. The outer target
    /// folder cannot be shared either, because the outer cargo keeps it locked.
    pub(crate) fn cargo(&self, subcommand: &str) -> Command {
        let mut command = Command::new(self.sysroot.join("bin/cargo"));
        for (name, _) in env::vars_os() {
            if name.to_str().is_some_and(belongs_to_outer_cargo) {
                command.env_remove(&name);
            }
        }
        // `-Z build-std` is a nightly option. `RUSTC_BOOTSTRAP` makes a stable compiler accept it too.
        command.env("RUSTC", self.sysroot.join("bin/rustc")).env("RUSTC_BOOTSTRAP", "1");
        command.env("CARGO_TARGET_BPFEL_UNKNOWN_NONE_LINKER", self.linker()).envs(PROFILE);
        command.args([subcommand, "--package=ossc-ebpf", "--target", TARGET, "-Zbuild-std=core", "--locked"]);
        command
    }

    /// The folder where a release build into `target_dir` leaves the object files.
    pub(crate) fn objects(target_dir: &Path) -> PathBuf {
        target_dir.join(TARGET).join("release")
    }
}

/// Returns the folder into which `cargo xtask setup` installs tools. The folder is not in the user's `PATH`.
pub(crate) fn tools_dir() -> PathBuf {
    cache_dir().join("tools")
}

/// Returns the project's folder for downloads and tools: `$XDG_CACHE_HOME/ossc` or `~/.cache/ossc`.
pub(crate) fn cache_dir() -> PathBuf {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    absolute("XDG_CACHE_HOME")
        .or_else(|| absolute("HOME").map(|home| home.join(".cache")))
        .unwrap_or_else(|| PathBuf::from("/var/cache"))
        .join("ossc")
}

/// Whether a variable was set by, or is meant for, the cargo that runs this process.
fn belongs_to_outer_cargo(name: &str) -> bool {
    // The user's settings for downloading crates apply to every cargo, so they are kept.
    let user_wide = ["CARGO_HOME", "CARGO_NET_", "CARGO_HTTP_", "CARGO_REGISTR", "CARGO_SOURCE_"];
    let for_host = ["CARGO", "RUSTC", "RUSTFLAGS", "RUSTUP_TOOLCHAIN", "LD_LIBRARY_PATH", "MAKEFLAGS"];
    for_host.iter().any(|prefix| name.starts_with(prefix))
        && !user_wide.iter().any(|prefix| name.starts_with(prefix))
}

/// Trimmed standard output of a program, if it succeeds with this option.
fn output(program: &Path, option: &str) -> Option<String> {
    let output = Command::new(program).arg(option).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
