//! Tests of the NUMA nodes that get a model in memory.

use anyhow::ensure;
use e2e::agent::exit;
use e2e::origin::shards;
use e2e::{python, user};
use oss_server::Config;

use super::in_memory::fill_disk;
use super::machine::Machine;
use crate::MIB;

/// Prints the percentage of the model's pages that are on the second node.
const ENGINE: &str = r"import glob, mmap, re, sys
files = [open(it, 'rb') for it in glob.glob(sys.argv[2] + '/*.bin')]
maps = [mmap.mmap(it.fileno(), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE, mmap.PROT_READ) for it in files]
lines = ''.join(it for it in open('/proc/self/numa_maps') if 'ossc-model' in it or '.bin ' in it)
pages = [sum(map(int, re.findall(rf' N{node}=(\d+)', lines))) for node in (0, 1)]
assert sum(pages) * mmap.PAGESIZE == sum(map(len, maps)), lines
print(round(100 * pages[1] / sum(pages)))";

#[test]
#[ignore = "needs two NUMA nodes"]
fn a_model_is_interleaved_or_follows_the_policy_of_its_command() -> anyhow::Result<()> {
    // The wrappers of `run` and of its program, and the percentage on the second node.
    for (is_root, of_run, of_program, expected) in [
        (false, "env", "env", 45..=55),
        (false, "numactl --interleave=all", "env", 45..=55),
        (false, "env", "numactl --membind=0", 0..=0),
        (false, "env", "numactl --membind=1", 100..=100),
        (false, "numactl --membind=1", "env", 100..=100),
        (false, "numactl --cpunodebind=0", "env", 0..=0),
        (true, "env", "env", 45..=55),
        (true, "env", "numactl -m 1", 100..=100),
    ] {
        let machine = Machine::new(Config::default(), shards(2, 24 * MIB))?;
        machine.install("vllm", &format!("#!{}\n{ENGINE}", python::interpreter()?.display()))?;
        fill_disk(&machine)?;
        let user = if is_root { &[][..] } else { &user::SETPRIV };
        let start = machine.run_as_root().wrapped_by(of_run.split(' ').chain(user.iter().copied()));
        let folder = machine.site.model_dir();
        let program = format!("{of_program} vllm serve {}", folder.display());
        let ended = start
            .arg("--in-memory")
            .arg("--no-warm")
            .arg("--no-observe")
            .command(program.split(' '))
            .run()?;
        machine.wait_until_idle()?;
        ended.expect_status(exit::OK)?;
        let percent: u32 = ended.output.trim().parse()?;
        println!("root: {is_root}, {of_run} run {of_program}: {percent} % on the second node");
        ensure!(expected.contains(&percent), "{percent} % are on the second node");
    }
    Ok(())
}
