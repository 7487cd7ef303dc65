//! Tests of kills, restarts, shutdowns and power losses during a load.

mod boot;
mod boot_rule;
pub(crate) mod crash_storm;
mod durability;
pub(crate) mod keeper;
mod keeper_service;
mod node_week;
mod restart;
pub(crate) mod resume;
mod shutdown;
mod soak;
