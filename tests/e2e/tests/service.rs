//! Tests of the agent as a process: its program, container, privileges and limits.

mod command;
pub(crate) mod container;
mod left_behind;
mod limits;
mod memory;
mod privileges;
mod secrets;
mod service_manager;
mod targets;
