//! Drops files from the page cache, and counts their bytes there.

use std::path::Path;
use std::process::Command;

use anyhow::Context;

use crate::scratch::run;

/// Drops a file from the page cache (dd(1), "drop cache for the whole file").
pub fn drop_cache(file: &Path) -> anyhow::Result<()> {
    run(Command::new("sync").arg(file))?;
    let source = format!("if={}", file.display());
    run(Command::new("dd").arg(source).args(["iflag=nocache", "count=0", "status=none"]))
}

/// Counts the bytes of a file in the page cache (fincore(1)). The kernel may evict pages at any time, for example
/// through DAMON, so tests compare the count with half of the file's size.
pub fn cached_bytes(file: &Path) -> anyhow::Result<u64> {
    let output =
        Command::new("fincore").args(["--bytes", "--noheadings", "--output", "RES"]).arg(file).output()?;
    let text = String::from_utf8(output.stdout)?;
    text.trim().parse().with_context(|| format!("fincore prints {text:?} for {}", file.display()))
}
