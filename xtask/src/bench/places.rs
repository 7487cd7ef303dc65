//! Bench: compares loads into memory with loads to a disk. The baseline program writes to the same places. The report
//! is docs/bench/places.md.

use std::fs;
use std::path::Path;

use anyhow::Result;

use super::baseline::{Baseline, Mode};
use super::mount::Mount;
use super::table::{self, Row, Sample};
use super::{Workload, agent, reset_page_cache};
use crate::server::{Server, Settings};

/// Number and size of the files of each model.
const MODELS: [(u32, u64); 2] = [(8, 512 << 20), (1, 4 << 30)];
/// Mount options of the tmpfs, as the agent sets them (`sys::tmpfs`).
pub(super) const OPTIONS: &str = "huge=within_size,size=60%,mode=755";
/// Buffer sizes of the baseline program, the fastest for a disk and for memory. Of a whole huge page, the kernel zeroes
/// nothing before the write.
const BUFFERS_KIB: [u32; 2] = [128, 2048];

/// Programs that load the model: how the baseline program receives, or `None` for the agent, and the place.
const CONTENDERS: [(&str, Option<Mode>, usize); 5] = [
    ("recv + pwrite (baseline), disk", Some(Mode::Buffers), 0),
    ("ossc-agent, disk", None, 0),
    ("recv + pwrite (baseline), memory", Some(Mode::Buffers), 1),
    ("recv into a mapping, memory", Some(Mode::Mappings), 1),
    ("ossc-agent, memory", None, 1),
];

/// Runs the measurement and returns the report.
pub(super) fn report(rounds: usize, connections: u32, machine: &str, scratch: &Path) -> Result<String> {
    let baseline = Baseline::compile()?;
    let memory = Mount::tmpfs(scratch.join("memory"), OPTIONS)?;
    let disk = scratch.join("disk");
    fs::create_dir_all(&disk)?;
    let places = [("disk", disk.as_path()), ("memory", memory.path())];
    let mut text = format!(
        "# A model on a disk and in memory\n\n\
         Written by `cargo xtask bench --places`. Each figure is the median of {rounds} interleaved rounds after a \
         warm-up, with the slowest and the fastest round in brackets.\n\n{machine}\n\
         4 GiB are loaded from the local test server over plain HTTP, with {connections} connections. The baseline program ([baseline.c](../../xtask/bench/baseline.c)) only receives and writes bytes, in pieces of {} KiB \
         on the disk and {} KiB in memory. In memory, it can also receive into mappings of the files, which saves a copy, \
         as the agent does. The files on the disk fit into the \
         page cache. The files in memory are on a tmpfs with huge pages (`{OPTIONS}`).\n",
        BUFFERS_KIB[0], BUFFERS_KIB[1]
    );
    for (files, file_bytes) in MODELS {
        let workload = Workload { files, file_bytes, connections };
        let server =
            Server::start(&Settings { synthetic: workload.objects(), public: true, ..Settings::default() })?;
        let mut samples: [Vec<Sample>; CONTENDERS.len()] = Default::default();
        for round in 0..=rounds {
            for contender in (round..round + CONTENDERS.len()).map(|turn| turn % CONTENDERS.len()) {
                let (name, maps, place) = CONTENDERS[contender];
                let (directory, buffer_kib) = (places[place].1, BUFFERS_KIB[place]);
                let _memory = reset_page_cache(workload.bytes())?;
                let sample = match maps {
                    Some(mode) => baseline.run(&server, workload, buffer_kib, directory, mode)?,
                    None => agent::run(None, &server, workload, directory)?,
                };
                eprintln!("{files} files, round {round}, {name}: {:.2} s", sample.seconds);
                // The first round is the warm-up.
                samples[contender].extend((round > 0).then_some(sample));
            }
        }
        text += &format!("\n## {files} {}\n\n", if files == 1 { "file" } else { "files" });
        for place in 0..places.len() {
            let of_place = CONTENDERS.iter().zip(&samples).filter(|(contender, _)| contender.2 == place);
            let rows: Vec<_> = of_place
                .map(|((name, ..), samples)| Row::new((*name).to_owned(), workload.bytes(), samples))
                .collect();
            text += &format!("{}\n", table::markdown(&rows));
        }
    }
    Ok(text)
}
