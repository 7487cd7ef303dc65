//! Decides whether a program can use ossc's preloaded library, and installs the library.
//!
//! `ossc-agent run` can start a program before its model has arrived. The program then needs something that makes it
//! wait for missing files. One way is a library in `LD_PRELOAD`, which intercepts the program's calls to the C library.
//! The library's code is embedded in `ossc-agent`, so it must first be written to a file.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, eaccess, geteuid};

use crate::run::program::{self, Variables};
use ossc_config::{Config, Environment, Preload};
use ossc_engines::command_line;
use ossc_preload::LIBRARY;
use ossc_preload::protocol::{LAZY_OPEN_VARIABLE, MODEL_DIR_VARIABLE};
use ossc_sys::file::FileSystem;

/// The size of a program header in a 64-bit ELF file (elf(5)).
const PROGRAM_HEADER_BYTES: usize = 56;
/// The offset at which linkers put the first program header.
const ELF_HEADERS_OFFSET: usize = 64;
/// The offset of `e_phnum`, the number of program headers.
const ELF_COUNT_OFFSET: usize = 56;
/// The type of the program header that names the dynamic linker.
const PT_INTERP: [u8; 4] = 3_u32.to_le_bytes();

/// The value of `--ld-preload`, or one of two states that ossc sets itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LdPreload {
    Auto,
    On,
    Off,
    /// The program is running already, with the library. If `--on-disk` is set too, the program is sudo, which does not
    /// pass the library on to its command.
    #[value(skip)]
    Loaded,
    /// The library belongs to another model of the same command.
    #[value(skip)]
    Taken,
}

impl LdPreload {
    /// Returns why the preloaded library cannot make this program wait for its files, or `None` if it can.
    pub(crate) fn obstacle(self, config: &Config) -> Option<&'static str> {
        match (self, config.run.preload) {
            (Self::Loaded, _) if config.on_disk => Some("sudo removes LD_PRELOAD"),
            (Self::Loaded, _) => None,
            (Self::Taken, _) => Some("the library serves only the first model"),
            (Self::Off, _) => Some("--ld-preload is off"),
            (_, Preload::Impossible(reason)) => Some(reason),
            (_, Preload::RayWorkers) if !program::has_raylet() => {
                Some("the workers of Ray wait for files only if `ossc-agent run` has started `ray start`")
            }
            _ if is_static(&config.command) == Some(true) => Some("a static program loads no library"),
            (Self::Auto, Preload::Unknown) => {
                Some("only known engines and loaders wait for files without `--ld-preload on`")
            }
            (Self::Auto, Preload::InApptainer) => {
                Some("a program under Apptainer waits for files only with `--ld-preload on`")
            }
            // On a shared file system, locks may work only within one node. A load on another node would then not
            // notice this load, and would remove its incomplete files.
            (Self::Auto, _) if may_be_shared(&config.files.model_dir) => {
                Some("a folder that machines may share needs `--ld-preload on`")
            }
            (Self::Auto | Self::On, _) => None,
        }
    }

    /// Writes the library to the disk. Returns the environment variables that preload it into the process `program`.
    /// The error says why the library cannot be installed.
    pub(crate) fn install(self, config: &Config, program: u32) -> Result<Variables, String> {
        let mut variables = Variables::new();
        // The library intercepts all reads and mappings of this program. So the program may open weight files before
        // they are complete, and read their headers early.
        if config.run.preload == Preload::Headers {
            variables.push((LAZY_OPEN_VARIABLE, "1".into()));
        }
        if self == Self::Loaded {
            return Ok(variables);
        }

        // Our library comes last, because sanitizers and allocators want to be first.
        let mut libraries = Vec::from_iter(std::env::var_os("LD_PRELOAD"));
        libraries.push(install_for_user()?.into());
        variables.push(("LD_PRELOAD", libraries.join(":".as_ref())));
        // All descendants of the program inherit this variable, so ossc can later tell whether any of them is alive.
        variables.push(program::mark(program));

        if let Ok(model_dir) = std::path::absolute(&config.files.model_dir) {
            variables.push((MODEL_DIR_VARIABLE, model_dir.into()));
        }
        Ok(variables)
    }
}

/// Whether the program is a 64-bit ELF file without a dynamic linker. `None` if it cannot be read.
fn is_static(command: &[OsString]) -> Option<bool> {
    let words = command_line::words(command);
    // Skip wrappers such as `env` or `timeout`, to find the program itself.
    let (_, unwrapped) = command_line::split_wrappers(&words);
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let path = ossc_sys::process::find_program(unwrapped.first()?.as_ref(), &folders, "".as_ref())?;

    let mut head = [0; 1024];
    File::open(path).ok()?.read_at(&mut head, 0).ok()?;

    // `e_phnum` has two bytes. The first is its low byte, which is enough for the headers that fit into `head`.
    let header_count: usize = head[ELF_COUNT_OFFSET].into();
    let mut headers = head[ELF_HEADERS_OFFSET..].chunks(PROGRAM_HEADER_BYTES).take(header_count);
    let has_dynamic_linker = headers.any(|header| header.starts_with(&PT_INTERP));
    let is_elf = head.starts_with(b"\x7fELF");
    Some(is_elf && !has_dynamic_linker)
}

/// Whether the directory is on a file system that several machines may mount.
fn may_be_shared(model_dir: &Path) -> bool {
    // The directory may not exist yet, so examine its nearest existing ancestor.
    let mut folders = model_dir.ancestors().chain([".".as_ref()]);
    let file_system = folders.find_map(|path| File::open(path).and_then(FileSystem::of).ok());
    // `Other` is any file system except ext4, XFS, Btrfs and tmpfs. Assume that it is shared unless it is listed here.
    let local_file_systems = ["overlayfs", "zfs", "f2fs"];
    matches!(file_system, Some(FileSystem::Other(name)) if !local_file_systems.contains(&name))
}

/// Installs the library in the user's cache. Falls back to the temporary directory, because a container may have no
/// home directory and a read-only root.
fn install_for_user() -> Result<PathBuf, String> {
    let cache = Environment::from_process().cache_home().unwrap_or("/.cache".into());
    let folder = cache.join("ossc/lib");

    install_in(&folder).or_else(|error| {
        install_in_temp_dir().map_err(|_| {
            format!("no library can be preloaded from {}: {error}; set XDG_CACHE_HOME", folder.display())
        })
    })
}

/// Writes the library into `folder`, under a name that is unique to this build. The file is never removed, because the
/// program's children inherit its path.
fn install_in(folder: &Path) -> io::Result<PathBuf> {
    let path = folder.join(format!("libossc_wait-{:.16}.so", blake3::hash(LIBRARY).to_hex()));

    // Another user who owns the folder or a parent could replace the library's code. After `sudo -E`, for example, the
    // home directory is still that of the calling user. Four levels reach from `HOME/.cache/ossc/lib` up to `HOME`.
    let trusted_users = [0, geteuid().as_raw()];
    let is_foreign =
        |folder: &Path| folder.metadata().is_ok_and(|metadata| !trusted_users.contains(&metadata.uid()));
    if folder.ancestors().take(4).any(is_foreign) {
        return Err(io::Error::other("it belongs to another user"));
    }
    if path.to_string_lossy().contains([' ', ':', '$']) {
        return Err(io::Error::other("LD_PRELOAD takes no path with a space, a colon or a dollar sign"));
    }

    write_library(&path)?;
    eaccess(&path, AccessFlags::X_OK).map_err(|_| io::Error::other("it is mounted noexec"))?;
    Ok(path)
}

/// Installs the library in a folder of the temporary directory.
///
/// Any user could create the folder first, so it must belong to this user and must not be a link.
fn install_in_temp_dir() -> io::Result<PathBuf> {
    let folder = std::path::absolute(std::env::temp_dir())?.join(format!("ossc-{}", geteuid()));
    // The folder may exist. The check below covers any other failure.
    DirBuilder::new().mode(0o755).create(&folder).ok();

    let metadata = folder.symlink_metadata()?;
    let is_own = metadata.uid() == geteuid().as_raw();
    let is_writable_by_others = metadata.mode() & 0o022 != 0;
    let is_private = metadata.is_dir() && is_own && !is_writable_by_others;
    if is_private { install_in(&folder) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}

/// Creates or replaces the file, unless it already is this library.
pub(crate) fn write_library(path: &Path) -> io::Result<()> {
    if fs::read(path).is_ok_and(|bytes| bytes == LIBRARY) {
        return Ok(());
    }

    if let Some(folder) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
    }
    ossc_sys::file::replace(path, |new: &Path| {
        fs::write(new, LIBRARY)?;
        fs::set_permissions(new, Permissions::from_mode(0o555))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_behind_the_program_headers_name_no_interpreter() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("program");
        let mut bytes = [&b"\x7fELF"[..], &[0; 200]].concat();
        bytes[64 + 56] = 3;

        for (headers, expected) in [(1, true), (2, false)] {
            bytes[56] = headers;
            fs::write(&path, &bytes).and(fs::set_permissions(&path, Permissions::from_mode(0o755))).unwrap();
            assert_eq!(is_static(&[path.clone().into()]), Some(expected));
        }
    }
}
