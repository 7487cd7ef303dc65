//! The strategies of `ossc-agent run`, and the choice among them.
//!
//! [`choose`] is pure. `cli` carries its result out, and chooses again without a gate if the gate or sudo fails.

mod abandoned_load;
mod downloader;
mod other_load;
pub(crate) mod readahead;
pub(crate) mod sudo;

use std::ffi::{CString, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::process::{Command, Stdio};

pub(crate) use self::abandoned_load::withdraw_abandoned_load;
pub(crate) use self::downloader::{download_behind_locks, start_downloader};
pub(crate) use self::other_load::download_or_join;
use ossc_config::{Config, OnChange, Process, Targets};
use ossc_load::download::DownloadOptions;
use ossc_load::other_users::is_loaded_by_other_user;

/// What a process of `run` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Strategy {
    /// It is the agent, and readers wait in the kernel.
    Gate,
    /// It starts such an agent through sudo.
    Sudo,
    /// It starts a downloader that holds the locks of the hub's client, and becomes the program.
    Locks,
    /// It is that downloader, for the program with this process id.
    Downloader(u32),
    /// It downloads the model, or waits for another load, and then becomes the program.
    DownloadFirst,
    /// It becomes the program, whose files another user is loading.
    Join,
    /// It becomes the program, and sends no request.
    Offline,
}

/// How the program gets its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reader {
    /// From a directory, or from a hub's cache without asking the hub.
    Files,
    /// Through a hub's client, which fetches what is missing.
    Client,
    /// Through a client that also waits at the lock of a file that is being fetched.
    LockingClient,
}

/// How this process can make readers wait in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Privileges {
    Own,
    Sudo,
    None,
}

/// All that the choice depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Facts {
    process: Process,
    privileges: Privileges,
    reader: Reader,
    is_offline: bool,
    is_loaded_by_other_user: bool,
    needs_agent: bool,
}

impl Facts {
    pub(crate) fn of(config: &Config, privileges: Privileges) -> Self {
        Self {
            process: config.process,
            privileges,
            reader: Reader::of(config),
            is_offline: config.offline,
            is_loaded_by_other_user: is_loaded_by_other_user(&config.files.model_dir),
            needs_agent: needs_agent(config),
        }
    }
}

/// Whether the settings ask for something that a download lacks, or the program may need files that its client does not ask for.
fn needs_agent(config: &Config) -> bool {
    config.has_local_files_only
        || config.in_memory
        || config.copy_dir.is_some()
        || config.eviction.is_limited()
        || config.peers.is_some()
        || config.status_address.is_some()
        || config.audit_path.is_some()
        || config.otlp_endpoint.is_some()
        || config.targets != Targets::default()
        || config.on_change != OnChange::default()
}

impl Reader {
    fn of(config: &Config) -> Self {
        if config.has_locking_client() {
            Self::LockingClient
        } else if config.has_online_client() {
            Self::Client
        } else {
            Self::Files
        }
    }
}

/// The strategy that starts the program soonest on whole files.
pub(crate) fn choose(facts: Facts) -> Strategy {
    match facts {
        Facts { process: Process::RunDownloader(program), .. } => Strategy::Downloader(program),
        Facts { process: Process::RunElevated(_), .. } => Strategy::Gate,
        // Also with privileges: a path that the client returns is a whole file then, whichever process ends first.
        Facts {
            reader: Reader::LockingClient,
            is_offline: false,
            is_loaded_by_other_user: false,
            needs_agent: false,
            ..
        } => Strategy::Locks,
        Facts { privileges: Privileges::Own, .. } => Strategy::Gate,
        Facts { privileges: Privileges::Sudo, .. } => Strategy::Sudo,
        Facts { is_offline: true, .. } => Strategy::Offline,
        Facts { reader: Reader::Files, .. } => Strategy::DownloadFirst,
        Facts { is_loaded_by_other_user: true, .. } => Strategy::Join,
        Facts { reader: Reader::LockingClient, .. } => Strategy::Locks,
        Facts { reader: Reader::Client, .. } => Strategy::DownloadFirst,
    }
}

/// A download that the program can do itself gives up soon.
pub(crate) fn download_options(config: &Config) -> DownloadOptions {
    DownloadOptions { has_client: Reader::of(config) != Reader::Files, ..DownloadOptions::default() }
}

/// Starts this program with the same arguments in another role, detached from this process. Process 1 passes no `input`.
pub(crate) fn spawn_beside(role: Process, input: Stdio) -> io::Result<()> {
    let (name, value) = role.variable();
    // By its path, because ps(1) shows the name of the link otherwise.
    let (program, arguments) = (std::env::current_exe()?.into_os_string(), std::env::args_os().skip(1));
    if std::process::id() == 1 {
        let variables = [(name.into(), value.into())].into_iter().chain(std::env::vars_os());
        let environment = variables.map(|(name, value)| [name, value].join("=".as_ref()));
        let arguments = c_strings([program].into_iter().chain(arguments))?;
        return ossc_sys::spawn::spawn_detached_from_init(&arguments, &c_strings(environment)?);
    }
    ossc_sys::spawn::spawn_detached(
        Command::new(program).args(arguments).env(name, value).stdin(input).stdout(Stdio::null()),
    )
}

fn c_strings(words: impl Iterator<Item = OsString>) -> io::Result<Vec<CString>> {
    words.map(|word| Ok(CString::new(word.into_vec())?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strategy_follows_from_the_facts() {
        use {Privileges as P, Process::*, Reader::*, Strategy::*};
        // Process, privileges, reader, offline, another user's load.
        for (process, privileges, reader, is_offline, is_loaded_by_other_user, expected) in [
            (Run, P::Own, Files, false, false, Gate),
            (Run, P::Own, LockingClient, true, true, Gate),
            (Run, P::Own, LockingClient, false, false, Locks),
            (Run, P::Sudo, LockingClient, false, false, Locks),
            (Run, P::Own, Client, false, false, Gate),
            (Run, P::Sudo, LockingClient, false, true, Sudo),
            (RunElevated(1), P::Sudo, Files, false, false, Gate),
            (RunDownloader(7), P::Own, LockingClient, false, false, Downloader(7)),
            (Run, P::None, LockingClient, false, false, Locks),
            (Run, P::None, LockingClient, false, true, Join),
            (Run, P::None, LockingClient, true, true, Offline),
            (Run, P::None, Client, false, false, DownloadFirst),
            (Run, P::None, Client, false, true, Join),
            (Run, P::None, Files, false, false, DownloadFirst),
            // The other load may be a download, whose files are not there yet.
            (Run, P::None, Files, false, true, DownloadFirst),
            (Run, P::None, Files, true, false, Offline),
        ] {
            let facts = Facts {
                process,
                privileges,
                reader,
                is_offline,
                is_loaded_by_other_user,
                needs_agent: false,
            };
            assert_eq!(choose(facts), expected, "{facts:?}");
            let with_agent = match (privileges, expected) {
                (P::Own, Locks) => Gate,
                (P::Sudo, Locks) => Sudo,
                _ => expected,
            };
            assert_eq!(choose(Facts { needs_agent: true, ..facts }), with_agent, "{facts:?}");
        }
    }
}
