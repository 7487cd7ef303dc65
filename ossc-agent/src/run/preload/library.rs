//! Installs the preloaded library for a program that can use it.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, eaccess, geteuid};

use crate::run::program;
use ossc_base::command_line;
use ossc_config::{Config, Environment, Preload};
use ossc_preload::LIBRARY;
use ossc_preload::protocol::{LAZY_OPEN_VARIABLE, MODEL_DIR_VARIABLE};
use ossc_sys::file::FileSystem;

/// The value of `--ld-preload`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LdPreload {
    Auto,
    On,
    Off,
    /// The program runs already, with the library. With `--on-disk` it is sudo, whose command will lack the library.
    #[value(skip)]
    Loaded,
}

/// The variables that a program gets besides its own.
pub(crate) type Variables = Vec<(&'static str, OsString)>;

impl LdPreload {
    /// The variables with which the program waits in the library, or why it cannot.
    pub(crate) fn prepare(self, config: &Config) -> Result<Variables, String> {
        let lazy_open = (config.run.preload == Preload::Headers).then(|| (LAZY_OPEN_VARIABLE, "1".into()));
        let obstacle = match (self, config.run.preload) {
            (Self::Loaded, _) if config.on_disk => Some("sudo removes LD_PRELOAD"),
            (Self::Loaded, _) => return Ok(Vec::from_iter(lazy_open)),
            (Self::Off, _) => Some("--ld-preload is off"),
            (_, Preload::Impossible(reason)) => Some(reason),
            (_, Preload::RayWorkers) if !program::has_raylet() => {
                Some("the workers of Ray wait for files only if `ossc-agent run` has started `ray start`")
            }
            _ if is_static(&config.command) == Some(true) => Some("a static program loads no library"),
            (Self::Auto, Preload::Unknown) => {
                Some("only known engines and loaders wait for files without `--ld-preload on`")
            }
            // Their locks may hold only within a node, and the load of another one would remove the hidden files.
            (Self::Auto, _) if may_be_shared(&config.files.model_dir) => {
                Some("a folder that machines may share needs `--ld-preload on`")
            }
            _ => None,
        };
        obstacle.map_or(Ok(()), Err)?;
        let folder = Environment::from_process().cache_home().unwrap_or("/.cache".into()).join("ossc/lib");
        // A container may have no home, and a read-only root.
        let library =
            install(&folder).or_else(|error| install_in_temp_dir().map_err(|_| error)).map_err(|error| {
                format!("no library can be preloaded from {}: {error}; set XDG_CACHE_HOME", folder.display())
            })?;
        // The last one, because sanitizers and allocators want to be the first.
        let libraries: Vec<_> = std::env::var_os("LD_PRELOAD").into_iter().chain([library.into()]).collect();
        let mut variables = vec![("LD_PRELOAD", libraries.join(":".as_ref())), program::mark()];
        variables.extend(lazy_open);
        let model_dir = std::path::absolute(&config.files.model_dir);
        variables.extend(model_dir.map(|path| (MODEL_DIR_VARIABLE, path.into())));
        Ok(variables)
    }
}

/// Whether the program is a 64-bit ELF file without `PT_INTERP` among its program headers, which linkers put at offset 64 (elf(5)).
fn is_static(command: &[OsString]) -> Option<bool> {
    let (words, folders, mut head) = (command_line::words(command), std::env::var_os("PATH"), [0; 1024]);
    let name = command_line::split_wrappers(&words).1.first()?;
    let path = ossc_sys::process::find_program(name.as_ref(), &folders.unwrap_or_default(), "".as_ref())?;
    File::open(path).ok()?.read_at(&mut head, 0).ok()?;
    // `e_phnum` counts them.
    let mut headers = head[64..].chunks(56).take(head[56].into());
    Some(head.starts_with(b"\x7fELF") && !headers.any(|header| header.starts_with(&[3, 0, 0, 0])))
}

fn may_be_shared(model_dir: &Path) -> bool {
    let found = model_dir
        .ancestors()
        .chain([".".as_ref()])
        .find_map(|path| File::open(path).and_then(FileSystem::of).ok());
    matches!(found, Some(FileSystem::Other(name)) if !["overlayfs", "zfs", "f2fs"].contains(&name))
}

/// The file stays, because the program's children inherit its path. Each build has its own.
fn install(folder: &Path) -> io::Result<PathBuf> {
    let path = folder.join(format!("libossc_wait-{:.16}.so", blake3::hash(LIBRARY).to_hex()));
    // Its owner could replace the code, as after `sudo -E`.
    let is_foreign =
        |folder: &Path| folder.metadata().is_ok_and(|it| ![0, geteuid().as_raw()].contains(&it.uid()));
    if folder.ancestors().take(4).any(is_foreign) {
        return Err(io::Error::other("it belongs to another user"));
    } else if path.to_string_lossy().contains([' ', ':', '$']) {
        return Err(io::Error::other("LD_PRELOAD takes no path with a space, a colon or a dollar sign"));
    }
    write_library(&path)?;
    eaccess(&path, AccessFlags::X_OK).map(|()| path).map_err(|_| io::Error::other("it is mounted noexec"))
}

/// Every user may create that folder first, so it has to be this user's own, and no link.
fn install_in_temp_dir() -> io::Result<PathBuf> {
    let folder = std::path::absolute(std::env::temp_dir())?.join(format!("ossc-{}", geteuid()));
    DirBuilder::new().mode(0o755).create(&folder).ok();
    let about = folder.symlink_metadata()?;
    let is_private = about.is_dir() && about.uid() == geteuid().as_raw() && about.mode() & 0o022 == 0;
    if is_private { install(&folder) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}

/// Creates or replaces the file, unless it is this library.
pub(crate) fn write_library(path: &Path) -> io::Result<()> {
    if fs::read(path).is_ok_and(|bytes| bytes == LIBRARY) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), |folder| DirBuilder::new().recursive(true).mode(0o755).create(folder))?;
    let write =
        |new: &Path| fs::write(new, LIBRARY).and(fs::set_permissions(new, Permissions::from_mode(0o555)));
    ossc_sys::file::replace(path, write)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_behind_the_program_headers_name_no_interpreter() {
        let folder = tempfile::tempdir().unwrap();
        let (path, mut bytes) = (folder.path().join("program"), [&b"\x7fELF"[..], &[0; 200]].concat());
        bytes[64 + 56] = 3;
        for (headers, expected) in [(1, true), (2, false)] {
            bytes[56] = headers;
            fs::write(&path, &bytes).and(fs::set_permissions(&path, Permissions::from_mode(0o755))).unwrap();
            assert_eq!(is_static(&[path.clone().into()]), Some(expected));
        }
    }
}
