//! Tests of what differs between kernels, which `cargo xtask vm` runs on each one.
//!
//! Their loads are small, because an emulated machine is about ten times slower. The ignored tests need the kernel lock, or change
//! the whole machine.

mod doctor;
mod failures;
pub(crate) mod features;
mod lock;
mod node;
mod readers;
mod single_reads;
mod stopped_readers;
mod trace;
mod waits;
mod warm;

use anyhow::{Context, ensure};
use e2e::scratch::FileSystem;

use self::features::Kernel;

/// File systems of the model directory: one on a disk and one in memory.
const FILE_SYSTEMS: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Tmpfs];

fn on_each_file_system(test: impl Fn(FileSystem) -> anyhow::Result<()>) -> anyhow::Result<()> {
    FILE_SYSTEMS.into_iter().try_for_each(|it| test(it).with_context(|| format!("on {}", it.name())))
}

/// The number in an environment variable, for a longer run.
fn count_from(variable: &str, default: usize) -> anyhow::Result<usize> {
    std::env::var(variable).map_or(Ok(default), |text| text.parse().context(variable.to_owned()))
}

/// Prints the rows of this kernel for docs/reference/kernels.md.
#[test]
fn readers_and_traces_have_the_features_of_the_kernel_version_slow() -> anyhow::Result<()> {
    let kernel = Kernel::running()?;
    on_each_file_system(|file_system| {
        let mut missing = trace::check(&kernel, file_system)?;
        let load = readers::check(&kernel, file_system)?;
        missing.extend(load.missing_probes);
        missing.sort();
        missing.dedup();
        ensure!(missing == kernel.missing_probes(), "the missing probes are {missing:?}");
        let mut readers = format!("{} kinds, 0 wrong", load.kinds);
        if let refused @ [_, ..] = &kernel.refused_kinds(file_system)[..] {
            readers += &format!("; refused: {}", refused.join(", "));
        }
        let missing = if missing.is_empty() { "none".to_owned() } else { missing.join(", ") };
        let [reads, faults] = [kernel.reads(file_system), kernel.faults(file_system)].map(trace::Seen::text);
        let row = [file_system.name(), &kernel.version, &load.gate, &readers, reads, faults, &missing];
        println!("\nrow: {}", row.join(" | "));
        Ok(())
    })
}
