//! Keeps a load from replacing the files of a running program.
//!
//! A program must see one version for as long as it runs. One that ossc has started holds a [`VersionLock`], also before
//! it has opened a file. Any other program counts while it has one of the files open or mapped.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::rules::Update;
use crate::error::{Error, Result};
use ossc_formats::is_documentation;
use ossc_modeldir::{ModelFiles, UsageLock, VersionLock};
use ossc_spec::LoadSpec;
use ossc_sys::in_use::is_any_open;

/// How long a load waits before it takes the files to be in use. The lock of a program can briefly outlive it: in
/// Connector mode, its coordinator notices the exit only at its next poll, after up to 200 ms.
const RELEASE_TIME: Duration = Duration::from_secs(1);
/// The pause between two looks during that time.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// Fails if a program uses a file that the load would replace or remove.
///
/// `from_other_urls` are the loaded files that came from another URL.
pub(super) async fn check_before_load(
    spec: &LoadSpec,
    model_dir: &Path,
    update: &Update,
    from_other_urls: &HashSet<String>,
) -> Result<()> {
    let replaced: Vec<_> =
        update.replaced().map(|(name, _)| name).filter(|name| !is_documentation(name)).collect();
    if replaced.is_empty() || !is_protected(spec) {
        return Ok(());
    }

    // A lock names the URL with which its program was started.
    let replaces_other_url = replaced.iter().any(|name| from_other_urls.contains(*name));
    let is_locked = || {
        if replaces_other_url {
            VersionLock::is_any_in_use(model_dir)
        } else {
            VersionLock::is_in_use(model_dir, &spec.urls())
        }
    };
    // Another process of ossc has the files open itself, and may block whoever opens them.
    let has_open_file =
        || !UsageLock::is_held(model_dir) && is_any_open(replaced.iter().map(|name| model_dir.join(name)));

    let deadline = Instant::now() + RELEASE_TIME;
    while is_locked() || has_open_file() {
        if Instant::now() >= deadline {
            return Err(refusal(spec, model_dir));
        }
        sleep(LOOK_INTERVAL).await;
    }
    Ok(())
}

/// Fails if a program has started on the old version while the hidden files of the new one were fetched.
pub(super) fn check_before_switch(spec: &LoadSpec, model: &ModelFiles) -> Result<()> {
    // The program of this load holds a lock, too, but for the new version.
    if !is_protected(spec) || spec.wait_mode.policy().has_running_program {
        return Ok(());
    }

    let model_dir = model.model_dir();
    let changes_model = model.files().iter().any(|file| !file.is_visible() && !is_documentation(file.name()));
    if changes_model && VersionLock::is_in_use(model_dir, &spec.urls()) {
        return Err(refusal(spec, model_dir));
    }
    Ok(())
}

/// Whether the programs of the directory are protected from this load. A pinned version is the one that they use.
fn is_protected(spec: &LoadSpec) -> bool {
    !spec.force_update && spec.version.is_none()
}

fn refusal(spec: &LoadSpec, model_dir: &Path) -> Error {
    Error::VersionInUse { url: spec.urls(), model_dir: model_dir.to_owned() }
}
