//! Tests of `ModelFiles` through its public interface. They run on a disk file system (that of the test binary), on loop
//! devices and on tmpfs, and need root.

mod comparison;
mod disks;
mod downloads;
mod errors;
mod interleaving;
mod kept;
mod lifecycle;
mod model;
mod ready_map;
mod receiving;
mod room;
mod scratch;
mod verification;
