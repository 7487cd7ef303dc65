//! Describes the machine for the bench reports. The description contains the processor, memory, kernel, file system,
//! date and load average. It contains nothing that identifies the machine, its user or its directories.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::{Context, Result};
use jiff::Timestamp;

use crate::cmd;

/// Returns a Markdown list. `directory` is where the bench writes its files, and `load` is from [`load_average`].
pub(super) fn describe(directory: &Path, load: &str) -> Result<String> {
    Ok(format!(
        "{}- load average before the first run: {load} (near 0 on an idle machine; other work distorts every figure)\n\
         - date: {}\n",
        hardware(directory)?,
        today()
    ))
}

/// Load average of the last minute. Call this before the first run.
pub(super) fn load_average() -> Result<String> {
    let load = fs::read_to_string("/proc/loadavg").context("cannot read the load average")?;
    Ok(load.split(' ').next().unwrap_or("unknown").to_owned())
}

pub(super) fn today() -> String {
    Timestamp::now().strftime("%Y-%m-%d").to_string()
}

/// The part of the list that is the same in each run.
pub(super) fn hardware(directory: &Path) -> Result<String> {
    let processor = field("/proc/cpuinfo", "model name")?;
    let threads = thread::available_parallelism().context("cannot count processors")?;
    let memory = field("/proc/meminfo", "MemTotal")?;
    let kernel =
        fs::read_to_string("/proc/sys/kernel/osrelease").context("cannot read the kernel's version")?;
    let file_system = cmd::output(Command::new("findmnt").args(["-no", "FSTYPE", "-T"]).arg(directory))?;
    Ok(format!(
        "- processor: {processor}, {threads} hardware threads\n- memory: {memory}\n- kernel: Linux {}\n\
         - file system: {}\n",
        kernel.trim(),
        file_system.trim(),
    ))
}

/// Value of the first line `name: value` of a file in /proc.
fn field(path: &str, name: &str) -> Result<String> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    let value = text.lines().filter_map(|line| line.split_once(':')).find(|(key, _)| key.trim() == name);
    Ok(value.map_or("unknown", |(_, value)| value.trim()).to_owned())
}
